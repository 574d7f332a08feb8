//! Group member: encrypts the traffic of a pod, gateway or VM.

/// Cipher libraries and growing buffers leave copies of keys in freed memory.
#[global_allocator]
static MEMORY: runtime::memory::Erasing = runtime::memory::Erasing;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    gm_sidecar::program::main()
}
