//! Keeps the node's table of member pods current. See [`gm_sidecar_member::kernel::client_tags`].

use std::sync::{Arc, Mutex};

use gm_sidecar_member::kernel::client_tags::write;
use gm_sidecar_member::messages;
use runtime::{lock, log_event};

use crate::state;

/// Keeps a thread from writing an older list of pods over a newer one.
static WRITING: Mutex<()> = Mutex::new(());

/// Makes the table list the node's member pods, or removes it if there are none.
pub(crate) fn update() {
    let _writing = lock(&WRITING);
    let pods = state::sandboxes().flat_map(|sandbox| sandbox.addresses);
    if let Err(error) = write(&Arc::new(pods.collect())) {
        log_event!(&messages::NODE_CLIENTS_NOT_TAGGED, %error);
    }
}
