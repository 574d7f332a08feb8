//! Proposes a site name for a cluster that has none.

use std::path::Path;

use crate::cli::parse_site_name;

/// Names that installers give to every cluster, or to its kubeconfig file.
const GENERIC: [&str; 6] = ["admin", "config", "default", "k3s", "kubeconfig", "rke2"];

/// What a kubeconfig says about a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct NameHints {
    name: Option<String>,
    region: Option<String>,
}

impl NameHints {
    /// `argument` is `context`, or the file that has it. `server` is the API server's URL.
    pub(super) fn new(argument: &str, context: Option<&str>, server: &str) -> Self {
        if context != Some(argument)
            && let Some(stem) = Path::new(argument).file_stem().and_then(|stem| stem.to_str())
            && !GENERIC.contains(&stem)
        {
            let name = stem.trim_start_matches("kubeconfig-").trim_end_matches("-kubeconfig");
            return Self { name: Some(name.to_owned()), region: None };
        }
        let host = server.split(['/', ':']).nth(3).unwrap_or_default();
        let (name, region) = split_context(context.unwrap_or_default(), host);
        Self { name: name.map(str::to_owned), region: region.map(str::to_owned) }
    }

    pub(super) fn derive(&self) -> Result<String, String> {
        parse_site_name(self.name.as_deref().ok_or("its context does not name the cluster")?)
    }

    /// Returns a name for a cluster whose own is taken.
    pub(super) fn propose_other(&self) -> String {
        let with_region = self.name.as_ref().zip(self.region.as_ref());
        let name = with_region
            .and_then(|(name, region)| parse_site_name(&format!("{name}-{region}")).ok());
        name.unwrap_or_else(|| "NAME".to_owned())
    }
}

/// Returns the cluster's name and region.
fn split_context<'a>(context: &'a str, host: &'a str) -> (Option<&'a str>, Option<&'a str>) {
    // OpenShift's contexts are PROJECT/SERVER/USER or `admin`, and its servers api.CLUSTER.DOMAIN.
    let is_openshift = context.split('/').count() == 3;
    if is_openshift || context == "admin" {
        return (host.strip_prefix("api.").and_then(|rest| rest.split('.').next()), None);
    }
    // Clouds and tools put an account or a user before the cluster's name.
    let last = context.rsplit(['/', '_', '@', ':']).next().unwrap_or(context);
    let name = last.split('.').next().unwrap_or(last);
    if context.starts_with("arn:") {
        (Some(name), context.split(':').nth(3))
    } else if context.ends_with(".eksctl.io") {
        (Some(name), last.split('.').nth(1))
    } else if host.ends_with(".azmk8s.io") {
        (Some(name.trim_end_matches("-admin")), host.rsplit('.').nth(2))
    } else {
        // GKE writes gke_PROJECT_LOCATION_CLUSTER.
        (Some(name), context.split('_').nth(2).filter(|region| *region != name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_names_derive_from_the_contexts_of_common_tools() {
        let aks = "https://prod-x1.hcp.westeurope.azmk8s.io:443/";
        let openshift = "https://api.ocp-west.example.com:6443/";
        let plain = "https://192.0.2.1:6443/";
        for (context, server, name, other) in [
            ("west", plain, Some("west"), "NAME"),
            ("kind-West", plain, Some("kind-west"), "NAME"),
            (
                "arn:aws:eks:eu-west-1:123456789012:cluster/prod",
                plain,
                Some("prod"),
                "prod-eu-west-1",
            ),
            ("admin@prod.eu-west-1.eksctl.io", plain, Some("prod"), "prod-eu-west-1"),
            ("gke_shop_europe-west1_prod", plain, Some("prod"), "prod-europe-west1"),
            ("gke_shop_northamerica-northeast1_prod", plain, Some("prod"), "NAME"),
            ("prod-admin", aks, Some("prod"), "prod-westeurope"),
            ("shop/api-ocp-west-example-com:6443/kube:admin", openshift, Some("ocp-west"), "NAME"),
            ("admin", openshift, Some("ocp-west"), "NAME"),
            ("shop/192-0-2-1:6443/alice", plain, None, "NAME"),
            ("1st", plain, None, "NAME"),
            ("a-name-of-21-letters0", plain, None, "NAME"),
        ] {
            let hints = NameHints::new(context, Some(context), server);
            assert_eq!(
                (hints.derive().ok().as_deref(), &*hints.propose_other()),
                (name, other),
                "{context}"
            );
        }
    }

    #[test]
    fn a_file_gives_its_own_name_unless_every_cluster_has_that() {
        for (file, name) in
            [("a/west.yaml", "west"), ("kubeconfig-west", "west"), ("a/admin.conf", "prod")]
        {
            let hints = NameHints::new(file, Some("kubernetes-admin@prod"), "");
            assert_eq!(hints.derive().as_deref(), Ok(name));
        }
    }
}
