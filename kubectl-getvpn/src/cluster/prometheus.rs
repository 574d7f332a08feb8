//! A client for the query API of the user's Prometheus.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;
use kube::{Client, Config};
use serde::Deserialize;

use super::error::{ClusterError, describe_api_error};

const TOKEN_VARIABLE: &str = "GETVPN_PROMETHEUS_TOKEN";
const TIMEOUT: Duration = Duration::from_secs(150);
const MAX_DAYS: u64 = 400;

pub struct Prometheus {
    /// kube's client brings TLS with the system's roots, and bearer tokens.
    client: Client,
    url: String,
}

/// One series of a result. Times are Unix seconds.
#[derive(Deserialize)]
pub struct Series {
    pub metric: BTreeMap<String, String>,
    /// The sample of an instant query.
    pub value: Option<(f64, String)>,
    /// The samples of a range query.
    #[serde(default)]
    pub values: Vec<(f64, String)>,
}

#[derive(Deserialize)]
struct Response {
    data: Data,
    #[serde(default)]
    warnings: Vec<String>,
}

#[derive(Deserialize)]
struct Data {
    result: Vec<Series>,
}

impl Prometheus {
    pub fn new(url: &Uri) -> Result<Self, ClusterError> {
        let mut config = Config::new(url.clone());
        config.read_timeout = Some(TIMEOUT);
        let token = std::env::var(TOKEN_VARIABLE).ok();
        config.auth_info.token = token.map(|token| token.trim().into());
        let url = url.to_string();
        match Client::try_from(config) {
            Ok(client) => Ok(Self { client, url }),
            Err(error) => {
                Err(ClusterError::Prometheus { url, message: describe_api_error(&error) })
            }
        }
    }

    pub async fn query(&self, query: &str, time: i64) -> Result<Vec<Series>, ClusterError> {
        self.get(&format!("query?time={time}"), query).await
    }

    pub async fn query_range(
        &self,
        query: &str,
        [start, end]: [i64; 2],
        step: i64,
    ) -> Result<Vec<Series>, ClusterError> {
        let path = format!("query_range?start={start}&end={end}&step={step}");
        self.get(&path, query).await
    }

    async fn get(&self, path: &str, query: &str) -> Result<Vec<Series>, ClusterError> {
        let fail = |message: String| ClusterError::Prometheus {
            url: self.url.clone(),
            message: crds::text::to_single_line(&format!("{message:.300}")),
        };
        let query: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let request = http::Request::get(format!("/api/v1/{path}&query={query}")).body(Vec::new());
        let request = request.map_err(|error| fail(error.to_string()))?;
        let text = self.client.request_text(request).await;
        let text = text.map_err(|error| match &error {
            kube::Error::Api(status) if matches!(status.code, 401 | 403) => {
                fail(format!("it refuses the request; put a bearer token into {TOKEN_VARIABLE}"))
            }
            _ => fail(describe_api_error(&error)),
        })?;
        let response: Response = serde_json::from_str(&text).map_err(|_| {
            fail("the response is not that of its API; name the URL before /api/v1".to_owned())
        })?;
        // Thanos and others report a partial result this way.
        for warning in &response.warnings {
            let warning = crds::text::to_single_line(warning);
            runtime::print_error!("warning from Prometheus: {warning}");
        }
        Ok(response.data.result)
    }
}

/// Parses a time in Prometheus's notation, with one unit.
pub fn parse_history_length(text: &str) -> Result<Duration, String> {
    let units = [("m", 1), ("h", 60), ("d", 1440), ("w", 10_080), ("y", 525_600)];
    let minutes = units.into_iter().find_map(|(unit, minutes)| {
        let number: u64 = text.to_lowercase().strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(minutes)
    });
    // `3M` is more likely to mean months.
    let minutes = minutes.filter(|minutes| (1..=MAX_DAYS * 1440).contains(minutes));
    minutes
        .filter(|_| !text.ends_with('M'))
        .map(|minutes| Duration::from_secs(minutes * 60))
        .ok_or_else(|| format!("must be a time such as 30m, 12h or 90d, and at most {MAX_DAYS}d"))
}

pub fn parse_prometheus_url(text: &str) -> Result<Uri, String> {
    let url = text.trim_end_matches('/').parse::<Uri>().ok();
    let url = url.filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
    match url.filter(|url| url.query().is_none()) {
        None => Err("must be a URL such as http://localhost:9090".to_owned()),
        Some(url) if url.authority().is_some_and(|host| host.as_str().contains('@')) => {
            Err(format!("must not have a password; put a bearer token into {TOKEN_VARIABLE}"))
        }
        Some(url) => Ok(url),
    }
}

pub fn parse_label(text: &str) -> Result<(String, String), String> {
    let is_name = |name: &str| {
        name.starts_with(|first: char| !first.is_ascii_digit())
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_')
    };
    let label = text.split_once('=').filter(|(name, _)| is_name(name));
    label
        .map(|(name, value)| (name.to_owned(), value.trim_matches('"').to_owned()))
        .ok_or_else(|| "must be a label and its value, such as cluster=prod".to_owned())
}
