//! Resolves `keyServerNames`, so that a member follows key servers that change their address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::config::Config;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_ADDRESSES_PER_NAME: usize = 8;

/// The last resolved addresses of each key server's DNS name. They are kept if a lookup fails.
#[derive(Default)]
pub(crate) struct ResolvedNames {
    addresses: BTreeMap<String, Vec<SocketAddr>>,
    failing: BTreeSet<String>,
}

impl ResolvedNames {
    /// Resolves all names in `config`. Returns whether any address changed.
    pub(crate) async fn refresh(&mut self, config: &Config) -> bool {
        let mut changed = false;
        for name in config.groups.iter().flat_map(|group| &group.key_server_names) {
            match resolve_dns_name(name).await {
                Ok(addresses) => {
                    self.failing.remove(name);
                    if self.addresses.get(name) != Some(&addresses) {
                        tracing::info!(name, ?addresses, "resolved a key server name");
                        self.addresses.insert(name.clone(), addresses);
                        changed = true;
                    }
                }
                Err(error) if self.failing.insert(name.clone()) => tracing::warn!(
                    name, %error, "cannot resolve a key server name; retrying. Before the member has registered, it reaches only name servers that `allowClear` lists"
                ),
                Err(_) => {}
            }
        }
        changed
    }

    /// Returns `config` with the known addresses appended to each group's key servers.
    pub(crate) fn apply_to(&self, mut config: Config) -> Config {
        for group in &mut config.groups {
            for address in
                group.key_server_names.iter().filter_map(|name| self.addresses.get(name)).flatten()
            {
                if !group.key_servers.contains(address) {
                    group.key_servers.push(*address);
                }
            }
        }
        config
    }
}

async fn resolve_dns_name(name: &str) -> std::io::Result<Vec<SocketAddr>> {
    let addresses = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(name)).await??;
    let unicast = addresses.filter(|it| !it.ip().is_unspecified() && !it.ip().is_multicast());
    // Sort the addresses, because name servers rotate them.
    Ok(unicast.collect::<BTreeSet<_>>().into_iter().take(MAX_ADDRESSES_PER_NAME).collect())
}
