//! Watches rtnetlink for changes to links, addresses, routes, routing rules and interface sysctls,
//! to avoid polling.

use std::io;
use std::time::{Duration, Instant};

use netlink_sys::{AsyncSocket, AsyncSocketExt, TokioSocket, protocols::NETLINK_ROUTE};

use crate::netlink;

/// Netlink multicast groups for links and for IPv4 and IPv6 addresses, routes, rules and netconf
/// (`RTNLGRP_*` in `linux/rtnetlink.h`).
const GROUPS: [u32; 9] = [1, 5, 7, 8, 24, 9, 11, 19, 25];

/// Rate limit under constant route churn, as with a full Internet table: network checks use at most
/// `1 / CPU_SHARE_DIVISOR` of the time.
const SHARE: u32 = 20;
/// Burst allowance of the rate limit, so that a few changes in quick succession are handled without
/// delay.
const AHEAD: Duration = Duration::from_secs(2);

/// Rate-limited notifications that the network configuration must be rechecked.
pub struct NetworkEvents {
    socket: TokioSocket,
    /// Scheduled time of the next check, if an event is pending.
    due: Option<Instant>,
    /// Time at which the rate limit's budget is fully replenished.
    paid: Instant,
}

impl NetworkEvents {
    /// Subscribes to rtnetlink events. Requires a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_ROUTE, &GROUPS)?,
            due: None,
            paid: Instant::now(),
        })
    }

    /// Waits until the network has changed and the rate limit allows a check. Cancel-safe. Fails if
    /// the netlink socket is no longer usable.
    pub async fn due(&mut self) -> io::Result<()> {
        if self.due.is_none() {
            is_news(self.socket.recv_from_full().await.map(drop))?;
            self.due = Some(self.next());
        }
        if let Some(due) = self.due {
            tokio::time::sleep_until(due.into()).await;
        }
        // Discard events that arrived while sleeping, because the upcoming check covers them.
        self.rest()?;
        self.due = None;
        Ok(())
    }

    /// Charges the CPU time of a check to the rate limit.
    pub fn looked(&mut self, took: Duration) {
        self.paid = self.paid.max(Instant::now()) + took.saturating_mul(SHARE);
    }

    /// Returns the earliest time at which the next check may start.
    fn next(&self) -> Instant {
        self.paid.checked_sub(AHEAD).unwrap_or(self.paid)
    }

    /// Discards all pending events and returns whether there were any.
    fn rest(&self) -> io::Result<bool> {
        let mut any = false;
        loop {
            match self.socket.socket_ref().recv_from_full().map(drop) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(any),
                received => {
                    is_news(received)?;
                    any = true;
                }
            }
        }
    }
}

/// Treats a socket buffer overflow (`ENOBUFS`) as a received event.
fn is_news(received: io::Result<()>) -> io::Result<()> {
    match received {
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_netns::{in_own_network, ip};

    #[test]
    #[ignore = "needs root"]
    fn every_change_that_matters_is_told_and_nothing_else() {
        in_own_network(|| {
            let runtime = crate::test_netns::runtime();
            runtime.block_on(async {
                ip("link add eth0 type veth peer name far");
                ip("link set far up");
                ip("link set eth0 up");
                let mut events = NetworkEvents::listen().expect("a socket");
                // The kernel sends the event before `ip` exits, so there is no need to wait.
                for words in [
                    "link set eth0 mtu 1400",
                    "address add 192.0.2.1/24 dev eth0",
                    "address add 2001:db8::1/64 dev eth0 nodad",
                    "route add 198.51.100.0/24 dev eth0",
                    "-6 route add 2001:db8:7::/64 dev eth0",
                    "rule add to 198.51.100.0/24 lookup 9 pref 99",
                    "-6 rule add to 2001:db8:7::/64 lookup 9 pref 99",
                ] {
                    ip(words);
                    assert!(events.rest().expect("a socket"), "{words}");
                }
                for switch in ["rp_filter", "forwarding"] {
                    let path = format!("/proc/sys/net/ipv4/conf/eth0/{switch}");
                    std::fs::write(path, "1").expect("write sysctl");
                    assert!(events.rest().expect("a socket"), "{switch}");
                }
                ip("route show");
                ip("neighbour add 192.0.2.9 lladdr 02:00:00:00:00:01 dev eth0");
                assert!(!events.rest().expect("a socket"));
                ip("rule delete pref 99");
                events.due().await.expect("a socket");
                assert!(!events.rest().expect("a socket"));

                for _ in 0..5 {
                    events.looked(Duration::from_millis(1));
                    assert!(
                        events.next() <= Instant::now(),
                        "short checks are not delayed"
                    );
                }
                events.looked(Duration::from_secs(60));
                assert!(events.next() > Instant::now() + Duration::from_secs(600));
            });
        });
    }
}
