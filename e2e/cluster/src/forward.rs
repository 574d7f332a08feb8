//! Forwards a loopback port on the host to the API server in the control plane's network namespace.
//! The host therefore needs no extra interface or route.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};

use anyhow::{Context, Result};

use crate::control_plane;
use crate::machine::Machine;
use crate::paths::Place;
use crate::record::Records;

/// Name of the port forwarder's process record and log file.
pub(crate) const NAME: &str = "forward";

/// Forwards connections to the API server until the process is killed.
pub fn serve(place: &Place) -> Result<()> {
    let records = Records::read(&place.state)?;
    let control = Machine::find(&records, control_plane::MACHINE)
        .context("the control plane machine is not running")?;
    let listener = TcpListener::bind(("127.0.0.1", place.port))
        .with_context(|| format!("port {} of 127.0.0.1 is in use", place.port))?;
    for connection in listener.incoming() {
        let Ok(outside) = connection else { continue };
        let control = control.clone();
        std::thread::spawn(move || {
            // On error, close the client connection, as would happen if the API server exited.
            let _ = join(&outside, &control);
            let _ = outside.shutdown(Shutdown::Both);
        });
    }
    Ok(())
}

fn join(outside: &TcpStream, control: &Machine) -> Result<()> {
    let inside = control.in_network(|| Ok(TcpStream::connect("127.0.0.1:6443")?))?;
    for stream in [outside, &inside] {
        stream.set_nodelay(true)?;
    }
    std::thread::scope(|scope| {
        scope.spawn(|| pump(outside, &inside));
        pump(&inside, outside);
    });
    Ok(())
}

/// Copies `from` to `to` until EOF, then propagates the shutdown.
fn pump(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = io::copy(&mut from, &mut to);
    let _ = to.shutdown(Shutdown::Write);
    let _ = from.shutdown(Shutdown::Read);
}
