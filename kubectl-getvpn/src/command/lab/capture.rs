//! The `lab capture` command, which captures and audits packets in a lab's core network.

use std::collections::HashMap;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use super::show;
use crate::cli::Output;
use crate::cluster::table::whole;
use crate::command::verdict;
use testbed::capture::{Audit, CaptureFile, Frame, LiveCapture};
use testbed::error::LabError;
use testbed::namespace;
use testbed::state::Lab;

/// A pcapng file being written, with a map from kernel interface index to pcapng interface ID.
struct Recording {
    file: CaptureFile<BufWriter<File>>,
    numbers: HashMap<usize, u32>,
    path: PathBuf,
}

impl Recording {
    fn new(lab: &Lab, path: &Path) -> Result<Self, LabError> {
        let names = lab.on_core();
        let numbers = namespace::interface_indices(&lab.lab_name().core_namespace(), &names)?
            .into_iter()
            .zip(0_u32..)
            .collect();
        let out = File::create(path).map_err(LabError::file("create", path))?;
        let file =
            CaptureFile::new(BufWriter::new(out), &names).map_err(LabError::file("write", path))?;
        Ok(Self {
            file,
            numbers,
            path: path.to_owned(),
        })
    }

    fn frame(&mut self, frame: &Frame<'_>) -> Result<(), LabError> {
        // Skip the core's loopback device, which is not a lab link.
        let Some(number) = self.numbers.get(&frame.interface) else {
            return Ok(());
        };
        self.file
            .packet(*number, frame.time, frame.bytes)
            .map_err(LabError::file("write", &self.path))
    }
}

pub(super) fn capture(
    lab: &Lab,
    write: Option<&Path>,
    (length, count): (Duration, u64),
    output: Output,
) -> Result<ExitCode, LabError> {
    let recording = write.map(|path| Recording::new(lab, path)).transpose()?;
    let (enough, ended) = mpsc::channel();
    let judge = (Audit::new(lab, &[]), recording);
    let mut seen = 0;
    let live = LiveCapture::start(
        &lab.lab_name().core_namespace(),
        judge,
        move |(audit, recording), frame| {
            if seen == count {
                // The send result is irrelevant: if the time limit expired first, the receiver is
                // no longer waiting.
                let _ = enough.send(());
                return Ok(());
            }
            seen += 1;
            audit.frame(frame.bytes);
            recording
                .as_mut()
                .map_or(Ok(()), |recording| recording.frame(frame))
        },
    )?;
    runtime::complain!("capturing for {} s", length.as_secs());
    // This also returns early if the capture fails, because that closes the channel.
    let _ = ended.recv_timeout(length);
    let ((audit, recording), dropped) = live.finish()?;
    if let Some(recording) = recording {
        recording
            .file
            .finish()
            .map_err(LabError::file("write", &recording.path))?;
    }
    let report = audit.report(dropped);
    if output.is_whole() {
        say_text!("{}", whole(output, &report));
    } else {
        show::capture(&report)?;
    }
    Ok(verdict(report.is_clean()))
}
