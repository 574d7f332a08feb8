//! The evidence that `edges` and `report` show (ADR 25).

mod figure;
pub(crate) mod graph;
pub(crate) mod history;
mod inventory;
mod keys;
pub(crate) mod traffic;

use askama::Template;
use crds::feed::Treatment;
use crds::v1alpha1::{GetVpnGroup, GroupMember, Relation};
use operator_core::health::Subject;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::table::format_cell;
use figure::Figure;
use history::History;
pub(crate) use inventory::list_associations;
use traffic::{Conversation, Traffic};

pub(crate) struct Report {
    scope: String,
    cluster: String,
    server: String,
    generated: String,
    pub(crate) traffic: Traffic,
    pub(crate) history: Option<History>,
    inventory: Vec<Section>,
}

/// A table of the report.
#[derive(Default)]
struct Section {
    /// The key in JSON.
    key: &'static str,
    title: &'static str,
    note: &'static str,
    /// The keys in JSON. The headings derive from them.
    columns: &'static [&'static str],
    /// Each row is an array with a value for each column.
    rows: Vec<Value>,
    /// What could not be read.
    errors: Vec<String>,
}

impl Section {
    fn new(
        key: &'static str,
        title: &'static str,
        columns: &'static [&'static str],
        note: &'static str,
    ) -> Self {
        Self { key, title, note, columns, ..Self::default() }
    }

    /// Records a failure, so that the table does not look complete.
    fn accept<T>(&mut self, result: Result<T, impl ToString>) -> Option<T> {
        result.map_err(|error| self.errors.push(error.to_string())).ok()
    }

    fn headings(&self) -> impl Iterator<Item = String> {
        let words = |key: &&str| {
            key.chars()
                .flat_map(|it| {
                    it.is_uppercase().then_some(' ').into_iter().chain(it.to_uppercase())
                })
                .collect()
        };
        self.columns.iter().map(words)
    }

    fn cells(&self) -> impl Iterator<Item = Vec<String>> {
        self.rows
            .iter()
            .map(|row| (0..self.columns.len()).map(|it| format_cell(&row[it], "")).collect())
    }

    fn to_json(&self) -> Value {
        let object = |row: &Value| {
            self.columns
                .iter()
                .enumerate()
                .map(|(index, key)| (*key, row[index].clone()))
                .collect::<Value>()
        };
        json!({ "items": self.rows.iter().map(object).collect::<Value>(), "errors": self.errors })
    }
}

#[derive(Template)]
#[template(path = "report.html")]
struct Page<'a> {
    report: &'a Report,
    overview: Option<Figure>,
    details: Vec<Figure>,
    sections: Vec<&'a Section>,
}

/// Returns the current time in Unix seconds.
pub(crate) fn now() -> i64 {
    runtime::clock::since_epoch().as_secs().cast_signed()
}

fn format_time(seconds: i64) -> String {
    k8s_openapi::jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string()
}

/// Lists the GroupMembers, and returns the scope that the user was allowed to read.
pub(crate) async fn list_members(
    connection: &Connection,
) -> Result<(Connection, Vec<GroupMember>), ClusterError> {
    let list =
        async |scope: Connection| scope.list(None, "list GroupMembers").await.map(|it| (scope, it));
    match list(connection.clone()).await {
        Err(error) if error.is_forbidden() && connection.all_namespaces => {
            runtime::print_error!(
                "note: you may not read all namespaces, so this covers only {}",
                connection.namespace
            );
            list(connection.with_current_namespace()).await
        }
        result => result,
    }
}

/// Returns the traffic of `members`, with a verdict that covers the namespaces in the connection's
/// scope that have lost their GroupMember. A user who may not list the groups cannot know of those.
pub(crate) async fn fetch_traffic(
    connection: &Connection,
    members: &[GroupMember],
) -> Result<Traffic, ClusterError> {
    let everywhere = connection.with_all_namespaces();
    let groups: Vec<GetVpnGroup> = match everywhere.list(None, "list GetVpnGroups").await {
        Err(error) if error.is_forbidden() => Vec::new(),
        groups => groups?,
    };
    let own = format!("Namespace/{}", connection.namespace);
    let problems = groups.iter().flat_map(|group| Subject::from(group).stored_problems());
    let mut traffic = Traffic::new(members);
    traffic.judgement.add_lost_namespaces(
        problems.filter(|problem| connection.all_namespaces || problem.object == own),
    );
    Ok(traffic)
}

impl Report {
    pub(crate) async fn fetch(
        connection: &Connection,
        members: &[GroupMember],
        traffic: Traffic,
        history: Option<History>,
    ) -> Self {
        // The URL may contain a password.
        let server = connection.server.rsplit('@').next().unwrap_or_default();
        Self {
            scope: if connection.all_namespaces {
                "all namespaces".to_owned()
            } else {
                format!("namespace {}", connection.namespace)
            },
            cluster: connection.cluster_name.as_deref().unwrap_or(server).to_owned(),
            server: server.to_owned(),
            generated: format_time(now()),
            inventory: inventory::fetch(connection, members).await,
            traffic,
            history,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut object = self.traffic.to_json("edges");
        let header = [
            ("scope", &self.scope),
            ("cluster", &self.cluster),
            ("server", &self.server),
            ("generatedTime", &self.generated),
        ]
        .map(|(key, text)| (key, json!(text)));
        let sections = self.inventory.iter().map(|section| (section.key, section.to_json()));
        let history = self.history.iter().map(|history| ("history", history.to_json()));
        for (key, value) in header.into_iter().chain(sections).chain(history) {
            object[key] = value;
        }
        object
    }

    pub(crate) fn to_html(&self) -> String {
        let edges = |key, title, note, is_listed: fn(&&Conversation) -> bool| Section {
            rows: self
                .traffic
                .edges
                .iter()
                .filter(is_listed)
                .map(|edge| json!(edge.cells()))
                .collect::<Vec<_>>(),
            ..Section::new(key, title, &Conversation::COLUMNS, note)
        };
        let encrypted = edges(
            "encrypted",
            "Encrypted connections",
            "Volumes are IP packets in both directions, before encryption.",
            |edge| edge.treatment == Treatment::Encrypted,
        );
        let in_scope = edges(
            "plaintext",
            "Plaintext between pods in scope",
            "Each of these makes the verdict no, even if an exception allows it.",
            |edge| edge.relation == Some(Relation::InScope),
        );
        let border = Section {
            rows: self.traffic.border_rows().map(Value::from).collect(),
            ..Section::new(
                "border",
                "Traffic across the border",
                &Traffic::BORDER_COLUMNS,
                "One end is not in scope, so getvpn cannot encrypt it. The application may use TLS.",
            )
        };
        let others = edges(
            "edges",
            "Presets, multicast and drops",
            "“Exceptions” explains the presets.",
            |edge| {
                edge.treatment != Treatment::Encrypted
                    && edge.relation != Some(Relation::InScope)
                    && !edge.crosses_border()
            },
        );
        let history = self.history.iter().flat_map(build_history_sections);
        let history: Vec<_> = history.collect();
        let (overview, details) = figure::draw_all(&self.traffic);
        let sections = [&encrypted, &in_scope].into_iter().chain(&history);
        Page {
            report: self,
            overview,
            details,
            sections: sections.chain([&border, &others]).chain(&self.inventory).collect::<Vec<_>>(),
        }
        .to_string()
    }
}

fn build_history_sections(history: &History) -> [Section; 2] {
    [
        Section {
            rows: history.rows().map(Value::from).collect(),
            ..Section::new(
                "history",
                "History",
                &History::COLUMNS,
                "The time with each verdict. Prometheus has no data for a gap, and an idle namespace had no pods. “Border” estimates the plaintext across the border, and “missing” is the greatest number of members whose counts were missing.",
            )
        },
        Section {
            rows: history.list_exceptions().collect(),
            ..Section::new(
                "periods",
                "Times without the verdict yes",
                &["namespace", "verdict", "start", "end"],
                "A verdict covers up to an hour, so a no can outlast its cause by that long.",
            )
        },
    ]
}
