//! Searches the memory of another process.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Counts how often a byte sequence occurs in a process's writable memory. Requires root.
pub fn count_copies_in_memory(pid: u32, bytes: &[u8]) -> io::Result<usize> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let maps = std::fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let writable = maps.lines().filter_map(|line| {
        let (range, rest) = line.split_once(' ')?;
        let (from, to) = range.split_once('-')?;
        let number = |text| u64::from_str_radix(text, 16).ok();
        let from = number(from)?;
        let to = number(to)?;
        let length = usize::try_from(to - from).ok()?;
        rest.starts_with("rw").then_some((from, length))
    });
    let count = |(from, length)| {
        let mut buffer = vec![0; length];
        // Treat a read error as an empty mapping. The mapping may be unreadable or already
        // unmapped.
        let read = memory.read_at(&mut buffer, from).unwrap_or(0);
        let offsets = buffer[..read].iter().enumerate();
        let found = offsets.filter(|(offset, byte)| {
            Some(*byte) == bytes.first() && buffer[*offset..].starts_with(bytes)
        });
        found.count()
    };
    Ok(writable.map(count).sum())
}
