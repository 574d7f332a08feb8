//! Tests with real processes in network namespaces, and interoperability tests of the wire formats
//! against third-party tools.

mod alone;
mod compatibility;
mod gdoi_imported;
mod gdoi_routers;
mod generated_hosts;
mod install_script;
mod interop_esp;
mod interop_ike_tshark;
mod interop_inband_rekey;
mod interop_openssl;
mod interop_strongswan;
mod interop_strongswan_ikev1;
mod manual;
mod netns_authorization;
mod netns_directions;
mod netns_environment;
mod netns_errors;
mod netns_evicted;
mod netns_examples;
mod netns_fail_close;
mod netns_gateway;
mod netns_gateways;
mod netns_gdoi_members;
mod netns_hops;
mod netns_identities;
mod netns_management;
mod netns_memory;
mod netns_missed_rekeys;
mod netns_nat;
mod netns_partition;
mod netns_path_mtu;
mod netns_policy;
mod netns_restore;
mod netns_sites;
mod netns_suspension;
mod netns_wire;
mod stock_kernel;
mod stored_data;
mod without_root;

mod support;
