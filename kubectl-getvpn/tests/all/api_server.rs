//! A mock API server on loopback, with a matching kubeconfig. It also acts as an HTTP proxy to
//! itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};

use serde_json::{Value, json};

/// A recorded HTTP request: the request line, the lower-cased headers and the JSON body.
pub(crate) struct Request {
    pub(crate) line: String,
    pub(crate) headers: Vec<String>,
    pub(crate) body: Value,
}

/// An HTTP status and JSON body. `None` makes the server hang without responding.
pub(crate) type MockResponse = Option<(u16, Value)>;

pub(crate) struct ApiServer {
    pub(crate) address: SocketAddr,
    pub(crate) requests: Receiver<Request>,
    home: tempfile::TempDir,
}

impl ApiServer {
    pub(crate) fn start(handler: impl Fn(&str) -> MockResponse + Send + Clone + 'static) -> Self {
        Self::start_with_bodies(move |line, _| handler(line))
    }

    /// Starts a server whose `handler` receives the request line and the body.
    pub(crate) fn start_with_bodies(
        handler: impl Fn(&str, &Value) -> MockResponse + Send + Clone + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let (sender, requests) = channel();
        // This thread runs until the test process exits.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let handler = handler.clone();
                let sender = sender.clone();
                std::thread::spawn(move || {
                    let stream = stream.expect("a connection");
                    while let Some(request) = read_request(&stream) {
                        let tunnel = request.line.starts_with("CONNECT ");
                        let line = request.line.clone();
                        let body = request.body.clone();
                        let _ = sender.send(request);
                        if !tunnel {
                            return write_response(stream, handler(&line, &body));
                        }
                        // Accept the proxy tunnel, then serve the tunnelled request on the same
                        // connection.
                        let _ = (&stream).write_all(b"HTTP/1.1 200 Connected\r\n\r\n");
                    }
                });
            }
        });
        Self { address, requests, home: tempfile::tempdir().expect("directory") }
    }

    /// Writes a kubeconfig for namespace `shop`, appending `extra_fields` to the cluster entry.
    pub(crate) fn kubeconfig(&self, extra_fields: &str) -> PathBuf {
        let path = self.home.path().join("config");
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             clusters: [{{name: test, cluster: {{server: 'http://{}'{extra_fields}}}}}]\n\
             contexts: [{{name: test, context: {{cluster: test, user: test, namespace: shop}}}}]\n\
             users: [{{name: test, user: {{token: none}}}}]\n",
            self.address
        );
        std::fs::write(&path, text).expect("written");
        path
    }
}

fn read_request(stream: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    let mut lines = reader.by_ref().lines();
    let line = lines.next()?.ok()?;
    let headers = lines.map_while(Result::ok).take_while(|it| !it.is_empty());
    let headers: Vec<String> = headers.map(|it| it.to_ascii_lowercase()).collect();
    let length = headers.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    Some(Request { line, headers, body: serde_json::from_slice(&body).unwrap_or_default() })
}

fn write_response(mut stream: TcpStream, response: MockResponse) {
    let Some((code, object)) = response else {
        // Block until the client closes the connection.
        let _ = BufReader::new(stream).lines().next();
        return;
    };
    let _ = write!(
        stream,
        "HTTP/1.1 {code} Answer\r\ncontent-type: application/json\r\nconnection: close\r\n\r\n{object}\n"
    );
}

/// Returns a 200 response with a Kubernetes `List` of `items`.
pub(crate) fn list(items: &[Value]) -> MockResponse {
    let metadata = json!({"resourceVersion": "7"});
    Some((200, json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items})))
}

/// Returns a 404 response.
pub(crate) fn not_found() -> MockResponse {
    let message = "it is not found";
    Some((
        404,
        json!({"apiVersion": "v1", "kind": "Status", "status": "Failure", "message": message, "reason": "NotFound", "code": 404}),
    ))
}

pub(crate) fn group(namespace: &str, name: &str) -> Value {
    json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GetVpnGroup",
        "metadata": {
            "name": name, "namespace": namespace, "uid": "1", "resourceVersion": "5",
            "managedFields": [{"manager": "kubectl"}],
        },
        "spec": {"groupID": 7, "keyServers": {}},
    })
}
