//! The `edges` and `report` commands.

use std::process::ExitCode;
use std::time::Duration;

use crds::v1alpha1::{GroupMember, Relation};
use kube::ResourceExt;
use operator_core::traffic::verdict::{Answer, awaits_first_period, judge};

use super::ClusterSession;
use crate::cli::{Check, OutputFormat, ReportArgs};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::prometheus::Prometheus;
use crate::cluster::table::{align_columns, render_structured};
use crate::command::{CommandError, exit_code_for_checks};
use crate::report::history::History;
use crate::report::traffic::{Conversation, Traffic};
use crate::report::{Report, fetch_traffic, graph, list_members};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl ClusterSession {
    pub(super) async fn show_edges(&self) -> Result<ExitCode, CommandError> {
        let (scope, members) = list_members(&self.connection).await?;
        if members.is_empty() {
            return Err(CommandError::usage_error(
                "there is no GroupMember, so no traffic is counted; choose namespaces with -n or -A, or run `kubectl getvpn protect`",
            ));
        }
        let traffic = fetch_traffic(&scope, &members).await?;
        let text = match self.output {
            OutputFormat::Dot => graph::to_dot(&traffic),
            OutputFormat::Mermaid => graph::to_mermaid(&traffic),
            output if output.is_table() => {
                let rows = traffic.edges.iter().map(Conversation::cells);
                render_table(&Conversation::COLUMNS, rows) + &render_verdict(&traffic)
            }
            output => render_structured(output, &traffic.to_json("items")),
        };
        try_print!("{text}");
        Ok(ExitCode::SUCCESS)
    }

    pub(super) async fn write_report(
        &self,
        arguments: &ReportArgs,
    ) -> Result<ExitCode, CommandError> {
        let (scope, mut members) = list_members(&self.connection).await?;
        if arguments.check.is_some() && scope.all_namespaces != self.connection.all_namespaces {
            return Err(CommandError::usage_error(
                "--check cannot read all namespaces; choose one with -n",
            ));
        }
        if arguments.check.is_some() && is_too_early(&members) {
            runtime::print_error!("note: waiting for the first counts of the period");
            while is_too_early(&members) {
                tokio::time::sleep(POLL_INTERVAL).await;
                (_, members) = list_members(&self.connection).await?;
            }
        }
        let history = fetch_history(&scope, &members, arguments).await?;
        let traffic = fetch_traffic(&scope, &members).await?;
        let mut text = render_summary(&traffic, history.as_ref());
        let was_yes = history.iter().all(|past| past.answer() == Answer::Yes);
        let is_yes = was_yes && traffic.judgement.answer == Answer::Yes;
        let has_passed = match arguments.check {
            None => true,
            Some(Check::Members) => is_yes,
            Some(Check::All) => was_yes && traffic.has_passed(),
        };
        if is_yes && !has_passed {
            text += "The check fails although the verdict is yes: it also needs counts from every member, and an exception for all plaintext across the border. --check=members needs only the verdict.\n";
        }
        match self.output {
            OutputFormat::File(path) => {
                let report = Report::fetch(&scope, &members, traffic, history).await;
                let content = if path.to_lowercase().ends_with(".json") {
                    render_structured(OutputFormat::Json, &report.to_json())
                } else {
                    report.to_html()
                };
                std::fs::write(path, content)
                    .map_err(ClusterError::wrap_io_error("write", path))?;
                text += &format!("Wrote {path}.\n");
            }
            output if output.is_table() => text += "For the whole report, add `-o report.html`.\n",
            output => {
                let report = Report::fetch(&scope, &members, traffic, history).await;
                text = render_structured(output, &report.to_json());
            }
        }
        try_print!("{text}");
        Ok(exit_code_for_checks(has_passed))
    }
}

/// Returns whether waiting can turn the verdict into a yes. Missing counts keep a period from
/// beginning, so they end the wait too.
fn is_too_early(members: &[GroupMember]) -> bool {
    let now = crate::report::now();
    let judgement = judge(members, now);
    judgement.answer == Answer::Unknown
        && judgement.missing_members == 0
        && members.iter().any(|member| awaits_first_period(member, now))
}

async fn fetch_history(
    scope: &Connection,
    members: &[GroupMember],
    arguments: &ReportArgs,
) -> Result<Option<History>, ClusterError> {
    let Some((length, url)) = arguments.since.zip(arguments.prometheus.as_ref()) else {
        return Ok(None);
    };
    let mut labels = arguments.prometheus_label.clone();
    if !scope.all_namespaces {
        labels.push(("workload_namespace".to_owned(), scope.namespace.clone()));
    }
    let namespaces = members.iter().filter_map(ResourceExt::namespace);
    History::fetch(&Prometheus::new(url)?, &labels, namespaces, length).await.map(Some)
}

fn render_table(columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut rows = rows.peekable();
    if rows.peek().is_none() {
        return String::new();
    }
    let headings = columns.iter().map(|column| column.to_uppercase()).collect();
    align_columns(std::iter::once(headings).chain(rows)) + "\n"
}

fn render_verdict(traffic: &Traffic) -> String {
    let mut lines = vec![traffic.judgement.headline().to_owned()];
    lines.extend(traffic.describe_reasons().map(|reason| format!("  {reason}")));
    lines.push(traffic.describe_period());
    lines.extend(traffic.describe_exclusions());
    // These fail `--check`. The verdict waits for a member that has just started.
    if traffic.judgement.answer == Answer::Yes {
        let missing = traffic.missing.iter();
        lines.extend(
            missing.map(|data| format!("GroupMember {}: {}", data.group_member, data.reason)),
        );
    }
    lines.join("\n") + "\n"
}

fn render_summary(traffic: &Traffic, history: Option<&History>) -> String {
    let is_listed = |edge: &&Conversation| {
        edge.relation == Some(Relation::InScope)
            || (edge.treatment.is_unexplained() && !edge.crosses_border())
    };
    let plaintext = traffic.edges.iter().filter(is_listed).map(Conversation::cells);
    let mut text = render_table(&Conversation::COLUMNS, plaintext) + &render_verdict(traffic);
    let border = render_table(&Traffic::BORDER_COLUMNS, traffic.border_rows());
    if !border.is_empty() {
        text += &format!("\nThis traffic crosses the border, and is not encrypted:\n{border}");
    }
    if let Some(history) = history {
        let table = render_table(&History::COLUMNS, history.rows());
        text += &format!("\n{}\n{table}", history.describe());
    }
    text
}
