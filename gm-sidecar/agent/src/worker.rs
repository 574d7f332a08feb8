//! The agent's child process, which does everything that involves the operator or the API server:
//! the relay, the watches, and the poll for running pods. If it crashes or hangs, the members keep
//! running, and the agent starts another.
//!
//! Standard input is the socket on which members subscribe. Standard output is a socket that
//! carries its calls to the agent.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Mutex;
use std::time::Duration;

use crds::feed::MAX_RESPONSE_BYTES;
use nix::sys::prctl;
use nix::sys::signal::Signal;
use runtime::{exit, json_lines, lock};

use crate::error::NodeError;
use crate::worker_api::AgentClient;
use crate::{feed_relay, released_namespaces, running_pods};

/// Runs until something fails.
pub fn run() -> Result<(), NodeError> {
    // tokio would let the other tasks continue without the one that panicked.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::exit(exit::FAILURE.into());
    }));
    let run = || {
        prctl::set_pdeathsig(Signal::SIGKILL)?;
        gm_sidecar_member::build_runtime()?.block_on(run_tasks())
    };
    run().map_err(NodeError::with_operation("run the node agent's worker"))
}

/// All tasks share one thread, so the heartbeats stop if any of them blocks.
async fn run_tasks() -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let stream = UnixStream::from(io::stdout().as_fd().try_clone_to_owned()?);
    stream.set_nonblocking(true)?;
    tokio::spawn(feed_relay::serve_members(listener.try_into()?));

    let (sender, outgoing) = json_lines::channel();
    let agent = AgentClient { sender, waiting: Mutex::default() };
    let stream = tokio::net::UnixStream::from_std(stream)?;
    let exchange =
        json_lines::run_stream(stream, outgoing, MAX_RESPONSE_BYTES, Duration::MAX, |response| {
            let caller = lock(&agent.waiting).pop_front().ok_or(io::ErrorKind::InvalidData)?;
            let _ = caller.send(response);
            Ok(())
        });
    tokio::try_join!(
        exchange,
        agent.send_heartbeats(),
        released_namespaces::watch(&agent),
        running_pods::sync_with_operator(&agent),
    )
    .map(drop)
}
