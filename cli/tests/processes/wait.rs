//! Waiting for an event in asynchronous tests. Blocking tests use `cluster::eventually`.

use crate::cluster::TEST_TIMEOUT;

/// Repeats `attempt` until it succeeds, and returns its value. Panics with the last error after
/// [`TEST_TIMEOUT`].
pub async fn wait_for<T>(
    description: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let attempt = async || attempt().await.map_err(|text| std::io::Error::other(text).into());
    raftmq_test_cluster::eventually(description, TEST_TIMEOUT, attempt).await.unwrap()
}
