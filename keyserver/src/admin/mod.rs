//! The admin endpoint: JSON over HTTP/1.1 with mutual TLS.
//!
//! It translates between HTTP and the runner. Who may use it is decided by the authority in `admin.tls.clientTrustFile`, and who
//! may only read by `admin.readers` and `admin.administrators`.

mod peers;
mod response;
mod routes;
mod serve;
mod signing_keys;
mod trail;

pub use routes::router;
pub use serve::{AdminError, ENDPOINT, bind};
