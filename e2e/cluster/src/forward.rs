//! Forwards a loopback port on the host to the API server in the control plane's network namespace.
//! The host therefore needs no extra interface or route.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};

use anyhow::{Context, Result};

use crate::machine::Machine;
use crate::paths::ClusterPaths;
use crate::record::ProcessTable;
use crate::topology::CONTROL_MACHINE;

/// Name of the port forwarder's process record and log file.
pub(crate) const PROCESS_NAME: &str = "forward";

/// Forwards connections to the API server until the process is killed.
pub fn serve(paths: &ClusterPaths) -> Result<()> {
    let records = ProcessTable::read(&paths.state)?;
    let control = Machine::find(&records, CONTROL_MACHINE)?;
    let listener = TcpListener::bind(("127.0.0.1", paths.port))
        .with_context(|| format!("port {} of 127.0.0.1 is in use", paths.port))?;
    for connection in listener.incoming() {
        let Ok(client) = connection else { continue };
        let control = control.clone();
        std::thread::spawn(move || {
            // On error, close the client connection, as would happen if the API server exited.
            let _ = proxy_connection(&client, &control);
            let _ = client.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}

fn proxy_connection(client: &TcpStream, control: &Machine) -> Result<()> {
    let upstream = control.run_in_netns(|| Ok(TcpStream::connect("127.0.0.1:6443")?))?;
    for stream in [client, &upstream] {
        stream.set_nodelay(true)?;
    }
    std::thread::scope(|scope| {
        scope.spawn(|| copy_until_eof(client, &upstream));
        copy_until_eof(&upstream, client);
    });
    Ok(())
}

/// Copies `from` to `to` until EOF, then propagates the shutdown.
fn copy_until_eof(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
    let _ = from.shutdown(Shutdown::Read);
}
