//! Long-lived streams that carry one JSON value per line in both directions.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

/// Maximum number of lines queued for sending to a peer.
const SEND_QUEUE_CAPACITY: usize = 2048;

/// The sending end of a stream's queue of encoded lines. Dropping it closes the stream.
pub type Sender = mpsc::Sender<Arc<[u8]>>;

/// The receiving end of a stream's send queue. [`run_stream`] writes the queued lines to the peer.
pub type SendQueueReceiver = mpsc::Receiver<Arc<[u8]>>;

/// Creates the send queue of a stream.
pub fn channel() -> (Sender, SendQueueReceiver) {
    mpsc::channel(SEND_QUEUE_CAPACITY)
}

/// Runs a bidirectional JSON Lines stream until the queue's [`Sender`] is dropped.
///
/// Writes each line from `outgoing` to the peer. Calls `handle` with each received value.
///
/// Fails if the peer closes the stream, is silent for `idle_timeout`, or sends a line longer than
/// `max_bytes`.
pub async fn run_stream<T: DeserializeOwned>(
    stream: impl AsyncRead + AsyncWrite,
    mut outgoing: SendQueueReceiver,
    max_bytes: u64,
    idle_timeout: Duration,
    mut handle: impl FnMut(T) -> io::Result<()>,
) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let write = async {
        while let Some(line) = outgoing.recv().await {
            writer.write_all(&line).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    let read = async {
        let mut reader = BufReader::new(reader);
        loop {
            let value = tokio::time::timeout(idle_timeout, read_line(&mut reader, max_bytes));
            let timed_out = |_| {
                io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for data from the peer")
            };
            handle(value.await.map_err(timed_out)??)?;
        }
    };
    tokio::select! {
        result = write => result,
        result = read => result,
    }
}

async fn read_line<T: DeserializeOwned>(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
    max_bytes: u64,
) -> io::Result<T> {
    let mut line = Vec::new();
    let length = reader.take(max_bytes).read_until(b'\n', &mut line).await?;
    match line.last() {
        Some(b'\n') => Ok(serde_json::from_slice(&line)?),
        _ if length as u64 == max_bytes => {
            Err(io::Error::other(format!("a received message is longer than {max_bytes} bytes")))
        }
        _ => Err(io::Error::other("the peer closed the stream")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers that `input` contains, and the error that ends the stream.
    async fn receive(input: &str, close: bool) -> (Vec<u32>, String) {
        let (local, mut remote) = tokio::io::duplex(64);
        remote.write_all(input.as_bytes()).await.expect("written");
        if close {
            remote.shutdown().await.expect("closed");
        }
        let (_sender, outgoing) = channel();
        let mut values = Vec::new();
        let result = run_stream(local, outgoing, 8, Duration::from_secs(30), |value| {
            values.push(value);
            Ok(())
        });
        let error = result.await.expect_err("the stream ends").to_string();
        (values, error)
    }

    #[tokio::test(start_paused = true)]
    async fn stream_fails_on_close_idle_timeout_or_oversized_line() {
        for (input, close, values, error) in [
            ("1\n2\n3", true, vec![1, 2], "the peer closed the stream"),
            ("1\n", false, vec![1], "timed out waiting for data from the peer"),
            ("1\n123456789\n", false, vec![1], "a received message is longer than 8 bytes"),
        ] {
            assert_eq!(receive(input, close).await, (values, error.to_owned()));
        }
    }
}
