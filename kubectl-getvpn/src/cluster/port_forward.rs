//! Port forwarding from the loopback address to a pod, through the API server.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::error::ClusterError;

/// A port forward that runs until it is dropped.
pub struct PortForward {
    /// Local address to connect to.
    pub address: SocketAddr,
    _tasks: JoinSet<()>,
}

/// Forwards a local port to a pod's port. Fails if no local port is free.
///
/// Use this only for endpoints that require mutual TLS, because every local user can connect to the
/// loopback address.
pub async fn forward_port(
    pods: Api<Pod>,
    pod: &str,
    port: u16,
) -> Result<PortForward, ClusterError> {
    let listen_error = ClusterError::wrap_io_error("listen on", "127.0.0.1:0");
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(&listen_error)?;
    let address = listener.local_addr().map_err(&listen_error)?;
    let pod = pod.to_owned();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((mut local_stream, _)) = listener.accept().await {
            let pods = pods.clone();
            let pod = pod.clone();
            connections.spawn(async move {
                // Close the local connection if port forwarding fails. The local client then
                // reports the error.
                let Ok(mut forwarder) = pods.portforward(&pod, &[port]).await else {
                    return;
                };
                if let Some(mut pod_stream) = forwarder.take_stream(port) {
                    let _result =
                        tokio::io::copy_bidirectional(&mut local_stream, &mut pod_stream).await;
                }
            });
            while connections.try_join_next().is_some() {}
        }
    });
    Ok(PortForward { address, _tasks: tasks })
}
