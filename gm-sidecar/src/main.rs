//! Group member: encrypts the traffic of a pod, gateway or VM.

/// Allocator that zeroizes freed memory, where cipher libraries and reallocated buffers would
/// otherwise leave copies of keys.
#[global_allocator]
static ALLOCATOR: runtime::memory::ZeroizingAllocator = runtime::memory::ZeroizingAllocator;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    gm_sidecar::program::main()
}
