//! The evidence that `edges` and `report` show (ADR 25).

mod figure;
pub(crate) mod graph;
mod inventory;
mod keys;
pub(crate) mod traffic;

use askama::Template;
use crds::v1alpha1::GroupMember;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::table::format_cell;
use figure::Figure;
pub(crate) use inventory::list_associations;
use traffic::{Conversation, Traffic};

pub(crate) struct Report {
    scope: String,
    server: String,
    generated: String,
    pub(crate) traffic: Traffic,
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
        Self {
            key,
            title,
            note,
            columns,
            ..Self::default()
        }
    }

    /// Records a failure, so that the table does not look complete.
    fn accept<T>(&mut self, result: Result<T, impl ToString>) -> Option<T> {
        result
            .map_err(|error| self.errors.push(error.to_string()))
            .ok()
    }

    fn headings(&self) -> impl Iterator<Item = String> {
        let words = |key: &&str| {
            key.chars()
                .flat_map(|it| {
                    it.is_uppercase()
                        .then_some(' ')
                        .into_iter()
                        .chain(it.to_uppercase())
                })
                .collect()
        };
        self.columns.iter().map(words)
    }

    fn cells(&self) -> impl Iterator<Item = Vec<String>> {
        self.rows.iter().map(|row| {
            (0..self.columns.len())
                .map(|it| format_cell(&row[it], ""))
                .collect()
        })
    }

    fn to_json(&self) -> Value {
        let object = |row: &Value| {
            Value::from_iter(
                self.columns
                    .iter()
                    .enumerate()
                    .map(|(index, key)| (*key, row[index].clone())),
            )
        };
        json!({ "items": Value::from_iter(self.rows.iter().map(object)), "errors": self.errors })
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
fn now() -> i64 {
    runtime::clock::since_epoch().as_secs().cast_signed()
}

fn format_time(seconds: i64) -> String {
    k8s_openapi::jiff::Timestamp::from_second(seconds)
        .unwrap_or_default()
        .to_string()
}

/// Lists the GroupMembers, and returns the scope that the user was allowed to read.
pub(crate) async fn list_members(
    connection: &Connection,
) -> Result<(Connection, Vec<GroupMember>), ClusterError> {
    let list = async |scope: Connection| {
        scope
            .list(None, "list GroupMembers")
            .await
            .map(|it| (scope, it))
    };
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

impl Report {
    pub(crate) async fn fetch(connection: &Connection, members: &[GroupMember]) -> Self {
        let traffic = Traffic::new(members);
        Self {
            scope: match connection.all_namespaces {
                true => "all namespaces".to_owned(),
                false => format!("namespace {}", connection.namespace),
            },
            // The URL may contain a password.
            server: connection
                .server
                .rsplit('@')
                .next()
                .unwrap_or_default()
                .to_owned(),
            generated: format_time(now()),
            inventory: inventory::fetch(connection, members).await,
            traffic,
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut object = self.traffic.to_json("edges");
        let header = [
            ("scope", &self.scope),
            ("server", &self.server),
            ("generatedTime", &self.generated),
        ]
        .map(|(key, it)| (key, json!(it)));
        for (key, value) in header
            .into_iter()
            .chain(self.inventory.iter().map(|it| (it.key, it.to_json())))
        {
            object[key] = value;
        }
        object
    }

    pub(crate) fn to_html(&self) -> String {
        let edges = |key, title, note, is_unexplained| Section {
            rows: self
                .traffic
                .edges
                .iter()
                .filter(|it| it.treatment.is_unexplained() == is_unexplained)
                .map(|it| json!(it.cells()))
                .collect(),
            ..Section::new(key, title, &Conversation::COLUMNS, note)
        };
        let missing = Section {
            rows: self
                .traffic
                .missing
                .iter()
                .map(|it| json!([it.group_member, it.reason]))
                .collect(),
            ..Section::new(
                "missing",
                "Missing data",
                &["groupMember", "reason"],
                "The traffic of these members may or may not be encrypted.",
            )
        };
        let unexplained = edges(
            "unexplained",
            "Unexplained plaintext",
            "No preset, bypass or Deny rule exempts this traffic.",
            true,
        );
        let others = edges(
            "edges",
            "Other edges",
            "Volumes are IP packets in both directions, before encryption.",
            false,
        );
        let (overview, details) = figure::draw_all(&self.traffic);
        let sections = [&missing, &unexplained]
            .into_iter()
            .chain(&self.inventory)
            .chain([&others])
            .collect();
        Page {
            report: self,
            overview,
            details,
            sections,
        }
        .to_string()
    }
}
