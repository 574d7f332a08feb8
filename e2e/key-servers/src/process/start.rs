//! Helpers that start all key servers of a test and search their memory.

use super::Processes;

impl Processes {
    /// Starts every key server and waits until each is ready.
    pub async fn start_all(mut self) -> Self {
        for index in 0..self.children.len() {
            self.start(index);
        }
        for index in 0..self.children.len() {
            self.wait_until_ready(index).await;
        }
        self
    }

    /// Counts the occurrences of `bytes` in the memory of key server `index`. Requires root.
    pub fn count_in_memory(&self, index: usize, bytes: &[u8]) -> usize {
        let child = self.children[index].as_ref().expect("it runs");
        processes::count_copies_in_memory(child.id(), bytes).expect("process memory is readable")
    }
}
