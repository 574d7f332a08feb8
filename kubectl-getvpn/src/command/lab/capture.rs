//! Captures in the core of a lab, and what they say.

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

/// A pcapng file under way, and the number in it of each interface by the kernel's index.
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
        // The core's loopback device is no wire of the lab.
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
                // Nobody waits any more when the time was up first.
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
    // Also over when the capture fails, which closes the channel.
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
