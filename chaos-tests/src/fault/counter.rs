//! Reads Prometheus metrics from a server.

use anyhow::ensure;
use raftmq_test_cluster::cluster::http_get;

/// Returns the sum of the metric `name` over all labels, or 0 if the server at the HTTP address
/// `address` does not export it.
pub async fn read_counter(address: &str, name: &str) -> anyhow::Result<f64> {
    let page = http_get(address, "/metrics").await?;
    ensure!(
        page.starts_with("HTTP/1.0 200"),
        "metrics request to {address} returned {:?}",
        page.lines().next()
    );
    Ok(sum(&page, name))
}

fn sum(page: &str, name: &str) -> f64 {
    let values = page.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let (labels, value) = rest.rsplit_once(' ')?;
        (labels.is_empty() || labels.starts_with('{')).then(|| value.parse::<f64>().ok())?
    });
    values.sum()
}
