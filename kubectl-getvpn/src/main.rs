//! The `kubectl getvpn` plugin.

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    kubectl_getvpn::program::main()
}
