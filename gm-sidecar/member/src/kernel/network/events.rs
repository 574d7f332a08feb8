//! Watches rtnetlink for changes to links, addresses, routes, routing rules and interface sysctls,
//! to avoid polling.

use std::io;
use std::time::{Duration, Instant};

use netlink_sys::{AsyncSocket, AsyncSocketExt, TokioSocket, protocols::NETLINK_ROUTE};

use crate::kernel::netlink;

/// Netlink multicast groups for links and for IPv4 and IPv6 addresses, routes, rules and netconf
/// (`RTNLGRP_*` in `linux/rtnetlink.h`).
const RTNETLINK_GROUPS: [u32; 9] = [1, 5, 7, 8, 24, 9, 11, 19, 25];

/// Limits the CPU time for rechecking the network configuration to 1/20 (5%) of one CPU. The limit
/// matters if routes change constantly, as in a full Internet table.
const CPU_BUDGET_DIVISOR: u32 = 20;
/// Token bucket size of the rate limiter. It lets a few rapid network changes be handled without
/// delay.
const RATE_LIMIT_BURST: Duration = Duration::from_secs(2);

/// A rate-limited watcher for changes to the host's network configuration.
pub struct NetworkEvents {
    socket: TokioSocket,
    /// Time at which the pending network change will be reported, if there is one.
    check_at: Option<Instant>,
    /// Time at which the rate limiter's token bucket is full again.
    replenished_at: Instant,
}

impl NetworkEvents {
    /// Subscribes to rtnetlink events. Requires a tokio runtime.
    pub fn subscribe() -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_ROUTE, &RTNETLINK_GROUPS)?,
            check_at: None,
            replenished_at: Instant::now(),
        })
    }

    /// Waits for a change to the network configuration, subject to the rate limit. Cancel-safe.
    /// Fails if the netlink socket is no longer usable.
    pub async fn changed(&mut self) -> io::Result<()> {
        if self.check_at.is_none() {
            ignore_enobufs(self.socket.recv_from_full().await.map(drop))?;
            self.check_at = Some(self.next_check_at());
        }
        if let Some(due) = self.check_at {
            tokio::time::sleep_until(due.into()).await;
        }
        // Discard events that arrived during the sleep. The caller is about to reread the network
        // configuration anyway.
        self.drain_events()?;
        self.check_at = None;
        Ok(())
    }

    /// Records the CPU time spent rechecking the network configuration, for rate limiting.
    pub fn record_cpu_time(&mut self, cpu_time: Duration) {
        self.replenished_at =
            self.replenished_at.max(Instant::now()) + cpu_time.saturating_mul(CPU_BUDGET_DIVISOR);
    }

    /// Returns the time at which the rate limit next allows checking the network configuration.
    fn next_check_at(&self) -> Instant {
        self.replenished_at.checked_sub(RATE_LIMIT_BURST).unwrap_or(self.replenished_at)
    }

    /// Discards all pending events and returns whether there were any.
    fn drain_events(&self) -> io::Result<bool> {
        let mut any = false;
        loop {
            match self.socket.socket_ref().recv_from_full().map(drop) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(any),
                received => {
                    ignore_enobufs(received)?;
                    any = true;
                }
            }
        }
    }
}

/// Treats a socket buffer overflow (`ENOBUFS`) as a received event.
fn ignore_enobufs(received: io::Result<()>) -> io::Result<()> {
    match received {
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::test_netns::{in_new_netns, ip};

    #[test]
    #[ignore = "needs root"]
    fn reports_only_relevant_changes() {
        in_new_netns(|| {
            let runtime = crate::test_support::test_netns::runtime();
            runtime.block_on(async {
                ip("link add eth0 type veth peer name far");
                ip("link set far up");
                ip("link set eth0 up");
                let mut events = NetworkEvents::subscribe().expect("a socket");
                // The kernel sends the event before `ip` exits, so there is no need to wait.
                for command in [
                    "link set eth0 mtu 1400",
                    "address add 192.0.2.1/24 dev eth0",
                    "address add 2001:db8::1/64 dev eth0",
                    "route add 198.51.100.0/24 dev eth0",
                    "-6 route add 2001:db8:7::/64 dev eth0",
                    "rule add to 198.51.100.0/24 lookup 9 pref 99",
                    "-6 rule add to 2001:db8:7::/64 lookup 9 pref 99",
                ] {
                    ip(command);
                    assert!(events.drain_events().expect("a socket"), "{command}");
                }
                for sysctl in ["rp_filter", "forwarding"] {
                    let path = format!("/proc/sys/net/ipv4/conf/eth0/{sysctl}");
                    std::fs::write(path, "1").expect("write sysctl");
                    assert!(events.drain_events().expect("a socket"), "{sysctl}");
                }
                ip("route show");
                ip("neighbour add 192.0.2.9 lladdr 02:00:00:00:00:01 dev eth0");
                assert!(!events.drain_events().expect("a socket"));
                ip("rule delete pref 99");
                events.changed().await.expect("a socket");
                assert!(!events.drain_events().expect("a socket"));

                for _ in 0..5 {
                    events.record_cpu_time(Duration::from_millis(1));
                    assert!(
                        events.next_check_at() <= Instant::now(),
                        "short checks are not delayed"
                    );
                }
                events.record_cpu_time(Duration::from_secs(60));
                assert!(events.next_check_at() > Instant::now() + Duration::from_secs(600));
            });
        });
    }
}
