//! The `lab capture` command, which captures and audits packets in a lab's core network.

use std::collections::HashMap;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use super::output;
use crate::cli::OutputFormat;
use crate::cluster::table::render_structured;
use crate::command::exit_code_for_checks;
use testbed::capture::{Frame, LiveCapture, PcapngWriter, TrafficAuditor};
use testbed::error::LabError;
use testbed::namespace;
use testbed::state::Lab;

/// A pcapng file being written, with a map from kernel interface index to pcapng interface ID.
struct PcapngRecorder {
    file: PcapngWriter<BufWriter<File>>,
    interface_ids: HashMap<usize, u32>,
    path: PathBuf,
}

impl PcapngRecorder {
    fn new(lab: &Lab, path: &Path) -> Result<Self, LabError> {
        let names = lab.core_router_interface_names();
        let interface_ids =
            namespace::interface_indices(&lab.name.core_router_netns_name(), &names)?
                .into_iter()
                .zip(0_u32..)
                .collect();
        let out = File::create(path).map_err(LabError::wrap_file_error("create", path))?;
        let file = PcapngWriter::new(BufWriter::new(out), &names)
            .map_err(LabError::wrap_file_error("write", path))?;
        Ok(Self { file, interface_ids, path: path.to_owned() })
    }

    fn write_frame(&mut self, frame: &Frame<'_>) -> Result<(), LabError> {
        // Skip frames from the loopback device, because the capture file covers only the links
        // between lab nodes.
        let Some(interface_id) = self.interface_ids.get(&frame.interface) else {
            return Ok(());
        };
        self.file
            .write_packet(*interface_id, frame.time, frame.bytes)
            .map_err(LabError::wrap_file_error("write", &self.path))
    }
}

pub(super) fn capture_packets(
    lab: &Lab,
    write: Option<&Path>,
    (duration, count): (Duration, u64),
    output: OutputFormat,
) -> Result<ExitCode, LabError> {
    let recording = write.map(|path| PcapngRecorder::new(lab, path)).transpose()?;
    let (done_tx, done_rx) = mpsc::channel();
    let state = (TrafficAuditor::new(lab, &[]), recording);
    let mut seen = 0;
    let live = LiveCapture::start(
        &lab.name.core_router_netns_name(),
        state,
        move |(audit, recording), frame| {
            if seen == count {
                // Tell the waiting thread that enough packets were captured. Ignore a channel
                // error, which means that the wait has already timed out.
                let _ = done_tx.send(());
                return Ok(());
            }
            seen += 1;
            audit.inspect_frame(frame.bytes);
            recording.as_mut().map_or(Ok(()), |recording| recording.write_frame(frame))
        },
    )?;
    runtime::print_error!("capturing for {} s", duration.as_secs());
    // Wait for the packet limit or the timeout. A capture failure also ends the wait, because it
    // closes the channel.
    let _ = done_rx.recv_timeout(duration);
    let ((audit, recording), dropped) = live.finish()?;
    if let Some(recording) = recording {
        recording.file.finish().map_err(LabError::wrap_file_error("write", &recording.path))?;
    }
    let report = audit.build_report(dropped);
    if output.is_structured() {
        try_print!("{}", render_structured(output, &report));
    } else {
        output::print_capture_report(&report)?;
    }
    Ok(exit_code_for_checks(report.has_passed_audit()))
}
