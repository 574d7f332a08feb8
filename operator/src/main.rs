//! The operator binary.

// Kubernetes objects consist of many small allocations. In a large cluster, glibc's allocator would
// take a quarter of the operator's CPU time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    operator::entry_point::main()
}
