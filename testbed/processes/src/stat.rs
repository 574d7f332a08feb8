//! Parser for `/proc/PID/stat` (proc(5)).

use std::fs;
use std::time::Duration;

/// Length of a `/proc` clock tick (1/USER_HZ), in milliseconds. The value is the same on every
/// Linux system.
const MILLISECONDS_PER_CLOCK_TICK: u64 = 10;

#[derive(Debug, Default)]
pub struct ProcStat {
    pub id: u32,
    pub state: char,
    pub parent: u32,
    /// User and system CPU time, including that of exited children.
    pub cpu_time: Duration,
    pub threads: u32,
    /// Start time in clock ticks since boot.
    pub start_time: u64,
}

impl ProcStat {
    /// Reads the stat entries of all processes.
    pub fn read_all() -> Vec<Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten();
        entries
            .filter_map(|entry| Self::read(entry.ok()?.file_name().to_str()?.parse().ok()?))
            .collect()
    }

    pub fn read(id: u32) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)
    }

    /// Parses a `/proc/PID/stat` line. The command name (field 2) is in parentheses and may itself
    /// contain spaces and parentheses.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, _) = text.split_once(' ')?;
        let (_, rest) = text.rsplit_once(')')?;
        let field = |number: usize| rest.split_ascii_whitespace().nth(number - 3);
        let times = (14..=17).map(|number| field(number)?.parse::<u64>().ok());
        Some(Self {
            id: id.parse().ok()?,
            state: field(3)?.chars().next()?,
            parent: field(4)?.parse().ok()?,
            cpu_time: Duration::from_millis(
                times.sum::<Option<u64>>()? * MILLISECONDS_PER_CLOCK_TICK,
            ),
            threads: field(20)?.parse().ok()?,
            start_time: field(22)?.parse().ok()?,
        })
    }

    /// Returns whether all threads of the process have exited. The main thread can be a zombie
    /// while other threads still hold sockets open.
    pub(crate) fn is_dead(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x') && self.threads <= 1
    }
}

/// Returns the PIDs of the given processes and all their descendants, parents first.
///
/// `processes` is a snapshot of the process table.
pub fn collect_process_tree(ids: &[u32], processes: &[ProcStat]) -> Vec<u32> {
    let mut found = ids.to_vec();
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        let children = processes.iter().filter(|it| it.parent == parent);
        found.extend(children.map(|it| it.id));
        next += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_command_name_with_parentheses() {
        let line = "7 (a ) b) S 1 7 7 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4242 9 9 9";
        let stat = ProcStat::parse(line).expect("well-formed");
        assert_eq!((stat.parent, stat.start_time), (1, 4242));
        assert!(!stat.is_dead());
        let zombie =
            |threads| ProcStat::parse(&line.replace(") S", ") Z").replace(" 0 1 0 ", threads));
        assert!(zombie(" 0 1 0 ").expect("well-formed").is_dead());
        assert!(!zombie(" 0 5 0 ").expect("well-formed").is_dead());
    }
}
