//! Graceful shutdown on SIGTERM or SIGINT.

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

/// A shutdown signal that any task can clone and wait for.
#[derive(Clone, Debug)]
pub struct Shutdown {
    receiver: watch::Receiver<bool>,
}

/// A handle that starts the shutdown from within the process, for example at an administrator's
/// request.
#[derive(Clone, Debug)]
pub struct ShutdownTrigger {
    sender: watch::Sender<bool>,
}

impl ShutdownTrigger {
    /// Signals all tasks to shut down. Further calls have no effect.
    pub fn request_shutdown(&self) {
        self.sender.send_replace(true);
    }
}

impl Shutdown {
    /// Creates a shutdown handle without OS signal handlers. Only the returned [`ShutdownTrigger`]
    /// can start the shutdown.
    pub fn without_signal_handlers() -> (ShutdownTrigger, Self) {
        let (sender, receiver) = watch::channel(false);
        (ShutdownTrigger { sender }, Self { receiver })
    }

    /// Creates a shutdown handle that reacts to SIGTERM and SIGINT. The returned
    /// [`ShutdownTrigger`] can also start the shutdown.
    ///
    /// Must be called inside a tokio runtime. Fails if the signal handlers cannot be installed.
    pub fn with_signal_handlers() -> std::io::Result<(ShutdownTrigger, Self)> {
        let (trigger, shutdown) = Self::without_signal_handlers();
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let on_signal = trigger.clone();
        tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            on_signal.request_shutdown();
        });
        Ok((trigger, shutdown))
    }

    /// Returns whether shutdown has been requested.
    pub fn is_requested(&self) -> bool {
        *self.receiver.borrow()
    }

    /// Waits until shutdown is requested. Cancel-safe.
    pub async fn wait(&mut self) {
        // Wait forever if the channel is closed. With no sender left, shutdown can never be
        // requested.
        if self.receiver.wait_for(|requested| *requested).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_clone_sees_the_trigger() {
        let (trigger, mut first) = Shutdown::without_signal_handlers();
        let mut second = first.clone();
        assert!(!first.is_requested());
        trigger.request_shutdown();
        first.wait().await;
        second.wait().await;
        assert!(second.is_requested());
    }
}
