//! The system calls that a member and its `nft` may use.

use std::collections::BTreeMap;
use std::io;

use libc::{c_int, c_long};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

#[rustfmt::skip]
const ALLOWED: &[c_long] = { use libc::*; &[
    // Files
    SYS_close, SYS_close_range, SYS_dup, SYS_dup3, SYS_faccessat, SYS_faccessat2, SYS_fchmod,
    SYS_fchmodat, SYS_fcntl, SYS_fdatasync, SYS_fstat, SYS_fstatfs, SYS_fsync, SYS_ftruncate,
    SYS_getcwd, SYS_getdents64, SYS_ioctl, SYS_lseek, SYS_mkdirat, SYS_newfstatat, SYS_openat,
    SYS_pipe2, SYS_pread64, SYS_read, SYS_readlinkat, SYS_readv, SYS_renameat2, SYS_statfs,
    SYS_statx, SYS_unlinkat, SYS_write, SYS_writev,
    // Sockets
    SYS_accept4, SYS_bind, SYS_connect, SYS_getpeername, SYS_getsockname, SYS_getsockopt,
    SYS_listen, SYS_recvfrom, SYS_recvmmsg, SYS_recvmsg, SYS_sendmmsg, SYS_sendmsg, SYS_sendto,
    SYS_setsockopt, SYS_shutdown,
    // Waiting and time
    SYS_clock_getres, SYS_clock_gettime, SYS_clock_nanosleep, SYS_epoll_create1, SYS_epoll_ctl,
    SYS_epoll_pwait, SYS_eventfd2, SYS_futex, SYS_gettimeofday, SYS_nanosleep, SYS_ppoll,
    SYS_pselect6, SYS_restart_syscall, SYS_sched_yield,
    // Memory
    SYS_brk, SYS_madvise, SYS_mlockall, SYS_mmap, SYS_mprotect, SYS_mremap, SYS_munlockall, SYS_munmap,
    // Threads, signals and child processes
    SYS_execve, SYS_exit, SYS_exit_group, SYS_rseq, SYS_rt_sigaction, SYS_rt_sigprocmask,
    SYS_rt_sigreturn, SYS_set_robust_list, SYS_set_tid_address, SYS_sigaltstack, SYS_tgkill,
    SYS_wait4, SYS_waitid,
    // The process itself
    SYS_capget, SYS_capset, SYS_getegid, SYS_geteuid, SYS_getgid, SYS_getpid, SYS_getrandom,
    SYS_getrusage, SYS_gettid, SYS_getuid, SYS_prctl, SYS_prlimit64, SYS_sched_getaffinity,
    SYS_sysinfo, SYS_uname,
]};

#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const ALLOWED_ON_ARCHITECTURE: &[c_long] = { use libc::*; &[
    SYS_access, SYS_arch_prctl, SYS_chmod, SYS_dup2, SYS_epoll_wait, SYS_lstat, SYS_mkdir, SYS_open,
    SYS_poll, SYS_readlink, SYS_rename, SYS_renameat, SYS_select, SYS_stat, SYS_time, SYS_unlink,
]};
/// `renameat`, which the crate `libc` does not define for all ARM targets.
#[cfg(not(target_arch = "x86_64"))]
const ALLOWED_ON_ARCHITECTURE: &[c_long] = &[38];

const SOCKET_FAMILIES: [c_int; 4] = [libc::AF_INET, libc::AF_INET6, libc::AF_PACKET, libc::AF_UNIX];
const NETLINK_PROTOCOLS: [c_int; 4] = [
    libc::NETLINK_KOBJECT_UEVENT,
    libc::NETLINK_NETFILTER,
    libc::NETLINK_ROUTE,
    libc::NETLINK_SOCK_DIAG,
];

/// Makes all other system calls fail with `ENOSYS`, so that libc falls back from newer ones such
/// as `clone3`. Threads and children that this thread starts inherit the filter.
pub(super) fn apply() -> io::Result<()> {
    let filter = build_filter().map_err(io::Error::other)?;
    seccompiler::apply_filter(&filter).map_err(io::Error::other)
}

fn build_filter() -> Result<BpfProgram, BackendError> {
    let compare = |argument, operator, value: c_int| {
        let value = value.cast_unsigned().into();
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value)
    };
    let equals = |argument, value| compare(argument, SeccompCmpOp::Eq, value);
    let mut sockets = Vec::new();
    for family in SOCKET_FAMILIES {
        sockets.push(SeccompRule::new(vec![equals(0, family)?])?);
    }
    for protocol in NETLINK_PROTOCOLS {
        let conditions = vec![equals(0, libc::AF_NETLINK)?, equals(2, protocol)?];
        sockets.push(SeccompRule::new(conditions)?);
    }
    // All other namespaces need `CAP_SYS_ADMIN`.
    let new_user = SeccompCmpOp::MaskedEq(libc::CLONE_NEWUSER.cast_unsigned().into());
    let clones = vec![SeccompRule::new(vec![compare(0, new_user, 0)?])?];

    let allowed = ALLOWED.iter().chain(ALLOWED_ON_ARCHITECTURE);
    let mut rules: BTreeMap<_, _> = allowed.map(|number| (*number, Vec::new())).collect();
    rules.insert(libc::SYS_socketpair, sockets.clone());
    rules.insert(libc::SYS_socket, sockets);
    rules.insert(libc::SYS_clone, clones);
    let refusal = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, architecture)?.try_into()
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;
    use nix::sched::{CloneFlags, unshare};
    use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

    use super::*;

    #[test]
    fn refuses_what_a_member_does_not_need() {
        let open = |family, protocol: Option<SockProtocol>| {
            socket(family, SockType::Datagram, SockFlag::empty(), protocol).err()
        };
        let is_filtered = move || {
            [
                open(AddressFamily::Inet, None),
                open(AddressFamily::Netlink, Some(SockProtocol::NetlinkRoute)),
                open(AddressFamily::Netlink, Some(SockProtocol::NetlinkUserSock)),
                open(AddressFamily::Vsock, None),
                unshare(CloneFlags::CLONE_FS).err(),
            ]
            .map(|error| error == Some(Errno::ENOSYS))
        };
        assert_eq!(is_filtered(), [false; 5]);
        let confined = std::thread::spawn(move || {
            apply().expect("a filter");
            is_filtered()
        });
        let filtered = confined.join().expect("no panic");
        assert_eq!(filtered, [false, false, true, true, true]);
    }
}
