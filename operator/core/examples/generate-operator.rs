//! Generates the Helm template for the operator's RBAC roles and the matching reference page.

use std::fmt::Write as _;
use std::fs;

use operator_core::rbac::{RULES, Rule, Scope};

const GENERATED_FROM: &str = "operator/core/src/rbac.rs by `cargo xtask generate`. Do not edit.";

/// Describes `protect/operator.yaml` and `node-agent/rbac.yaml` in `charts/getvpn/templates`.
const OPTIONAL_SECTIONS: &str = "
## With `protect.all` or `protect.namespaces`

| API group | Resources | Verbs | What for |
|---|---|---|---|
| core | `namespaces` | `patch` | Adds the label `getvpn.dev/injection=protect` to covered namespaces; an admission policy refuses every other change |
| `admissionregistration.k8s.io` | `validatingadmissionpolicybindings`, only that of `getvpn-unlabelled-namespaces` | `get` | Reads since when namespaces are covered |

## Node agents

| API group | Resources | Verbs | What for |
|---|---|---|---|
| `apps` | `daemonsets` named `getvpn-node-agent`, in the operator's namespace | `get` | Removes the CNI plugin when getvpn is uninstalled |
| core | `namespaces` | `list`, `watch` | Releases the pods of namespaces with the label `getvpn.dev/released` |
| core, `discovery.k8s.io` | `services`, `endpointslices` | `list`, `watch` | Keeps Services and their endpoints current while no operator runs |
| core | `events` | `create` | Confirms that a pod was released |
";

fn main() -> std::io::Result<()> {
    fs::write("charts/getvpn/templates/rbac/operator.yaml", render_template())?;
    fs::write("docs/reference/rbac.md", render_reference_page())
}

/// A Role or ClusterRole to render together with its binding.
struct Role<'a> {
    is_cluster_role: bool,
    name: &'a str,
    /// Template expression for the namespace. Unused for a ClusterRole.
    namespace: &'a str,
    /// Template variable that holds the chart's root context: `.` or `$`.
    root: &'a str,
    rules: String,
}

fn render_template() -> String {
    let cluster_rules = format!(
        "{}  {{{{- if not .Values.watchNamespaces }}}}\n{}{}  {{{{- end }}}}\n  \
         {{{{- if not (or .Values.watchNamespaces .Values.groupNamespaces) }}}}\n{}  {{{{- end }}}}\n",
        render_rules(Scope::Cluster),
        render_rules(Scope::AllNamespaces),
        render_rules(Scope::Watched),
        render_rules(Scope::Groups)
    );
    let mut text = format!(
        "{{{{- /* Generated from {GENERATED_FROM} */}}}}\n{{{{- if .Values.rbac.create }}}}\n"
    );
    text.push_str(&render_role(&Role {
        is_cluster_role: true,
        name: "getvpn-operator",
        namespace: "",
        root: ".",
        rules: cluster_rules,
    }));
    text.push_str("---\n");
    text.push_str(&render_role(&Role {
        is_cluster_role: false,
        name: "getvpn-operator",
        namespace: ".Release.Namespace",
        root: ".",
        rules: render_rules(Scope::Own),
    }));
    text.push_str("{{- range .Values.watchNamespaces }}\n---\n");
    text.push_str(&render_role(&Role {
        is_cluster_role: false,
        name: "getvpn-operator-groups",
        namespace: ".",
        root: "$",
        rules: render_rules(Scope::Watched),
    }));
    text.push_str("{{- end }}\n");
    text.push_str("{{- range .Values.groupNamespaces | default .Values.watchNamespaces | default list | uniq }}\n---\n");
    text.push_str(&render_role(&Role {
        is_cluster_role: false,
        name: "getvpn-operator-key-servers",
        namespace: ".",
        root: "$",
        rules: render_rules(Scope::Groups),
    }));
    text.push_str("{{- end }}\n{{- end }}\n");
    text
}

fn render_role(role: &Role<'_>) -> String {
    let kind = if role.is_cluster_role { "ClusterRole" } else { "Role" };
    let mut metadata = format!("metadata:\n  name: {}\n", role.name);
    if !role.is_cluster_role {
        let _ = writeln!(metadata, "  namespace: {{{{ {} }}}}", role.namespace);
    }
    let root = role.root;
    let _ = writeln!(metadata, "  {{{{- include \"getvpn.metadata\" {root} | nindent 2 }}}}");
    let account = format!("{{{{ include \"getvpn.serviceAccountName\" {root} }}}}");
    let release = if root == "$" { "$.Release" } else { ".Release" };
    format!(
        "apiVersion: rbac.authorization.k8s.io/v1\nkind: {kind}\n{metadata}rules:\n{rules}---\n\
         apiVersion: rbac.authorization.k8s.io/v1\nkind: {kind}Binding\n{metadata}\
         roleRef:\n  apiGroup: rbac.authorization.k8s.io\n  kind: {kind}\n  name: {name}\n\
         subjects:\n  - kind: ServiceAccount\n    name: {account}\n    namespace: {{{{ {release}.Namespace }}}}\n",
        rules = role.rules,
        name = role.name,
    )
}

fn render_rules(scope: Scope) -> String {
    let mut text = String::new();
    for rule in RULES.iter().filter(|rule| rule.scope == scope) {
        let _ = writeln!(text, "  # {}.", capitalize(rule.reason));
        let _ = writeln!(text, "  - apiGroups:\n      - {}", quote_if_needed(rule.group));
        write_yaml_list(&mut text, "resources", rule.resources);
        if !rule.names.is_empty() {
            write_yaml_list(&mut text, "resourceNames", rule.names);
        }
        write_yaml_list(&mut text, "verbs", rule.verbs);
    }
    text
}

fn write_yaml_list(text: &mut String, field: &str, items: &[&str]) {
    let _ = writeln!(text, "    {field}:");
    for item in items {
        let _ = writeln!(text, "      - {}", quote_if_needed(item));
    }
}

fn quote_if_needed(word: &str) -> String {
    if word.is_empty() || word == "*" { format!("\"{word}\"") } else { word.to_owned() }
}

fn capitalize(sentence: &str) -> String {
    let mut letters = sentence.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

fn render_reference_page() -> String {
    let mut text = format!(
        "<!-- Generated from {GENERATED_FROM} -->\n\n\
         # Permissions\n\n\
         Everything the operator may do, and why. The Helm chart and the Kustomize base generate \
         their roles from this table.\n\n\
         If you set `watchNamespaces`, the chart grants the rules of the first table through a Role \
         in each of those namespaces. It omits the rules of the second table. In other namespaces, \
         the operator can read only GetVpnGroups. A ClusterRole grants that access, because the \
         operator must remove the groups' finalizers after a namespace's Roles are \
         deleted. Nodes are cluster-scoped, and are the only source for the addresses \
         from which kubelets probe protected pods.\n"
    );
    for (scope, title) in [
        (Scope::Watched, "In every watched namespace"),
        (Scope::AllNamespaces, "For the whole cluster, when all namespaces are watched"),
        (Scope::Groups, "In the namespaces of `groupNamespaces`, or else in every watched one"),
        (Scope::Cluster, "For the whole cluster"),
        (Scope::Own, "In the operator's own namespace"),
    ] {
        let _ = write!(
            text,
            "\n## {title}\n\n| API group | Resources | Verbs | What for |\n|---|---|---|---|\n"
        );
        for rule in RULES.iter().filter(|rule| rule.scope == scope) {
            let _ = writeln!(text, "{}", render_table_row(rule));
        }
    }
    text + OPTIONAL_SECTIONS
}

fn render_table_row(rule: &Rule) -> String {
    let code = |words: &[&str]| {
        words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
    };
    let group = if rule.group.is_empty() { "core".to_owned() } else { format!("`{}`", rule.group) };
    let mut resources = code(rule.resources);
    if !rule.names.is_empty() {
        let _ = write!(resources, " named {}", code(rule.names));
    }
    format!("| {group} | {resources} | {} | {} |", code(rule.verbs), capitalize(rule.reason))
}
