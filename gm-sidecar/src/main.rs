//! Group member: encrypts the traffic of a pod, gateway or VM.

/// Allocator that zeroizes memory when it is freed. This erases copies of keys left behind by
/// cipher libraries and buffer reallocation.
#[global_allocator]
static ALLOCATOR: runtime::memory::ZeroizingAllocator = runtime::memory::ZeroizingAllocator;

fn main() -> std::process::ExitCode {
    runtime::memory::prefer_small_heap();
    runtime::set_version!();
    gm_sidecar::entry_point::main()
}
