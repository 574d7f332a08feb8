//! The kernel's word that links, addresses, routes, routing rules or switches of interfaces changed, so that nobody has to
//! read them all the time.

use std::io;
use std::time::{Duration, Instant};

use netlink_sys::{AsyncSocket, AsyncSocketExt, TokioSocket, protocols::NETLINK_ROUTE};

use crate::netlink;

/// Links; addresses, routes, rules and switches of IPv4 and of IPv6: `RTNLGRP_…` of the kernel's `linux/rtnetlink.h`.
const GROUPS: [u32; 9] = [1, 5, 7, 8, 24, 9, 11, 19, 25];

/// Where routes change all the time, as those of the Internet do, looks take one part in so many of the time.
const SHARE: u32 = 20;
/// How much of that may be used ahead: changes come several at once, and the next one may not wait.
const AHEAD: Duration = Duration::from_secs(2);

/// Tells when a look is due.
pub struct NetworkEvents {
    socket: TokioSocket,
    /// When to look at what was told.
    due: Option<Instant>,
    /// When the looks so far will have had their share of the time.
    paid: Instant,
}

impl NetworkEvents {
    /// Listens from now on. Needs a tokio runtime.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            socket: netlink::subscribe(NETLINK_ROUTE, &GROUPS)?,
            due: None,
            paid: Instant::now(),
        })
    }

    /// Waits until something changed, and the look before was long enough ago. Nothing is lost when the future is dropped.
    /// Fails when the socket can tell nothing any more.
    pub async fn due(&mut self) -> io::Result<()> {
        if self.due.is_none() {
            is_news(self.socket.recv_from_full().await.map(drop))?;
            self.due = Some(self.next());
        }
        if let Some(due) = self.due {
            tokio::time::sleep_until(due.into()).await;
        }
        // What was told meanwhile is seen by the same look.
        self.rest()?;
        self.due = None;
        Ok(())
    }

    /// Takes note of a look that took so much of the processor's time.
    pub fn looked(&mut self, took: Duration) {
        self.paid = self.paid.max(Instant::now()) + took.saturating_mul(SHARE);
    }

    /// When the next look may begin.
    fn next(&self) -> Instant {
        self.paid.checked_sub(AHEAD).unwrap_or(self.paid)
    }

    /// Whether anything else was told by now.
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

/// More than the socket could hold is news, too.
fn is_news(received: io::Result<()>) -> io::Result<()> {
    match received {
        Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::own_network::{in_own_network, ip};

    #[test]
    #[ignore = "needs root"]
    fn every_change_that_matters_is_told_and_nothing_else() {
        in_own_network(|| {
            let runtime = crate::own_network::runtime();
            runtime.block_on(async {
                ip("link add eth0 type veth peer name far");
                ip("link set far up");
                ip("link set eth0 up");
                let mut events = NetworkEvents::listen().expect("a socket");
                // The kernel tells before the program that made the change ends.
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
                    std::fs::write(path, "1").expect("a switch");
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
                        "short looks follow each other"
                    );
                }
                events.looked(Duration::from_secs(60));
                assert!(events.next() > Instant::now() + Duration::from_secs(600));
            });
        });
    }
}
