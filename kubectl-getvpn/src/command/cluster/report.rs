//! The `edges` and `report` commands.

use std::process::ExitCode;

use super::ClusterSession;
use crate::cli::OutputFormat;
use crate::cluster::error::ClusterError;
use crate::cluster::table::{align_columns, render_structured};
use crate::command::{CommandError, exit_code_for_checks};
use crate::report::traffic::{Conversation, Traffic};
use crate::report::{Report, graph, list_members};

impl ClusterSession {
    pub(super) async fn show_edges(&self) -> Result<ExitCode, CommandError> {
        let (_, members) = list_members(&self.connection).await?;
        if members.is_empty() {
            return Err(CommandError::usage_error(
                "there is no GroupMember, so no traffic is counted; choose namespaces with -n or -A, or run `kubectl getvpn protect`",
            ));
        }
        let traffic = Traffic::new(&members);
        let text = match self.output {
            OutputFormat::Dot => graph::to_dot(&traffic),
            OutputFormat::Mermaid => graph::to_mermaid(&traffic),
            output if output.is_table() => render_text(&traffic, |_| true),
            output => render_structured(output, &traffic.to_json("items")),
        };
        try_print!("{text}");
        Ok(ExitCode::SUCCESS)
    }

    pub(super) async fn write_report(&self, check: bool) -> Result<ExitCode, CommandError> {
        let (scope, members) = list_members(&self.connection).await?;
        if check && scope.all_namespaces != self.connection.all_namespaces {
            return Err(CommandError::usage_error(
                "--check cannot read all namespaces; choose one with -n",
            ));
        }
        let summarize =
            |traffic: &Traffic| render_text(traffic, |it| it.treatment.is_unexplained());
        let (text, traffic) = match self.output {
            OutputFormat::File(path) => {
                let report = Report::fetch(&scope, &members).await;
                let content = match path.to_lowercase().ends_with(".json") {
                    true => render_structured(OutputFormat::Json, &report.to_json()),
                    false => report.to_html(),
                };
                std::fs::write(path, content)
                    .map_err(ClusterError::wrap_io_error("write", path))?;
                (
                    format!("{}Wrote {path}.\n", summarize(&report.traffic)),
                    report.traffic,
                )
            }
            output if output.is_table() => {
                let traffic = Traffic::new(&members);
                (
                    summarize(&traffic) + "For the whole report, add `-o report.html`.\n",
                    traffic,
                )
            }
            output => {
                let report = Report::fetch(&scope, &members).await;
                (render_structured(output, &report.to_json()), report.traffic)
            }
        };
        try_print!("{text}");
        Ok(exit_code_for_checks(!check || traffic.has_passed()))
    }
}

fn render_text(traffic: &Traffic, is_listed: fn(&&Conversation) -> bool) -> String {
    let rows = Vec::from_iter(
        traffic
            .edges
            .iter()
            .filter(is_listed)
            .map(Conversation::cells),
    );
    let table = match rows.is_empty() {
        true => String::new(),
        false => {
            align_columns(
                std::iter::once(Conversation::COLUMNS.map(str::to_uppercase).into()).chain(rows),
            ) + "\n"
        }
    };
    let missing = traffic
        .missing
        .iter()
        .map(|it| format!("GroupMember {}: {}\n", it.group_member, it.reason));
    format!(
        "{table}{}\n{}\n{}",
        traffic.verdict(),
        traffic.describe_period(),
        String::from_iter(missing)
    )
}
