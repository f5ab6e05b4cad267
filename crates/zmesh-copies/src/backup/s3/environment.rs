//! Configures the S3 client from the `AWS_*` variables.
//!
//! Everything is checked here, so that a mistake is an error at the start. The instance metadata
//! service is used only on request: as a fallback, it would turn missing credentials into a timeout
//! at the first backup.
//!
//! Pure: the variables are passed in.
//! Invariant: an error names variables, but never their values.

use std::collections::BTreeMap;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::{BackoffConfig, RetryConfig};
use ureq::http::Uri;

use super::http::Connector;
use crate::proxy::Proxies;

/// Each set of variables that provides credentials.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];
/// The variables with the server's address, in the order of precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// The variables whose values go into HTTP headers.
const IN_HEADERS: [&str; 4] =
    ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"];
const CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";
/// The longest pause before a failed request is repeated.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Creates a client of `bucket`. It repeats a failed request until `timeout` has nearly passed.
pub(super) fn store(
    bucket: &str,
    variables: impl IntoIterator<Item = (String, String)>,
    timeout: Duration,
) -> Result<AmazonS3, String> {
    // A secret that was made from a file often ends with a line break.
    let variables = variables.into_iter().map(|(name, value)| (name, value.trim().to_owned()));
    let mut variables: BTreeMap<_, _> = variables.filter(|(_, value)| !value.is_empty()).collect();
    let proxies = Proxies::new(&variables);
    variables.retain(|name, _| name.starts_with("AWS_"));
    check(&variables)?;
    // A bucket with Object Lock refuses uploads without a checksum, but not every server knows them.
    let is_off = |value: &String| value.eq_ignore_ascii_case("none");
    if is_off(variables.entry(CHECKSUM.to_owned()).or_insert_with(|| "sha256".to_owned())) {
        variables.remove(CHECKSUM);
    }
    let mut builder = AmazonS3Builder::new();
    for (name, value) in &variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    // The last error is reported before a backup is given up for its lack of progress.
    let retry = RetryConfig {
        max_retries: usize::MAX,
        retry_timeout: timeout * 3 / 4,
        backoff: BackoffConfig { max_backoff: PAUSE_MAX.min(timeout / 8), ..Default::default() },
    };
    let authorities = variables.get("AWS_CA_BUNDLE").map(String::as_str);
    let connector = Connector::new(authorities, proxies, timeout)?;
    let builder = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(connector);
    // Files are deleted one at a time, and not every server has the bulk request.
    let built = builder.with_disable_bulk_delete(true).build();
    built.map_err(|error| format!("an AWS_* variable is invalid: {error}"))
}

fn check(variables: &BTreeMap<String, String>) -> Result<(), String> {
    if !CREDENTIALS.iter().any(|names| names.iter().all(|name| variables.contains_key(*name))) {
        return Err("no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
                    the variables of a role"
            .to_owned());
    }
    let get = |name: &'static str| Some((name, variables.get(name)?));
    for (name, value) in IN_HEADERS.into_iter().filter_map(get) {
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("{name} has spaces or characters outside ASCII"));
        }
    }
    let Some((name, endpoint)) = ENDPOINTS.into_iter().find_map(get) else { return Ok(()) };
    let uri = endpoint.parse::<Uri>().ok().filter(|_| !endpoint.contains(['@', '?', '#']));
    let allows_http = get("AWS_ALLOW_HTTP")
        .is_some_and(|(_, value)| value == "1" || value.eq_ignore_ascii_case("true"));
    match uri.as_ref().and_then(Uri::scheme_str) {
        Some("https") => Ok(()),
        Some("http") if allows_http => Ok(()),
        Some("http") => {
            Err(format!("{name} is not encrypted: use https, or set AWS_ALLOW_HTTP=true"))
        }
        _ => Err(format!("{name} must be https://HOST or https://HOST:PORT, without credentials")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &str = "AWS_ACCESS_KEY_ID=hidden AWS_SECRET_ACCESS_KEY=hidden\n";

    /// Creating a client sends nothing.
    fn error(variables: &str) -> Option<String> {
        let pairs = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        store("bucket", pairs, Duration::from_secs(1)).err()
    }

    #[test]
    fn mistakes_are_named_without_their_values() {
        for (variables, expected) in [
            (String::new(), "no credentials"),
            ("AWS_ACCESS_KEY_ID=hidden AWS_SECRET_ACCESS_KEY=".to_owned(), "no credentials"),
            (format!("{KEYS} AWS_SESSION_TOKEN=hidden\nline"), "AWS_SESSION_TOKEN"),
            (format!("{KEYS} AWS_ENDPOINT_URL=localhost:1"), "must be https://"),
            (format!("{KEYS} AWS_ENDPOINT_URL=https://a:hidden@localhost"), "without credentials"),
            (format!("{KEYS} AWS_ENDPOINT_URL=http://localhost:1"), "AWS_ALLOW_HTTP"),
            (format!("{KEYS} AWS_CA_BUNDLE=/no/such/file"), "AWS_CA_BUNDLE"),
        ] {
            let error = error(&variables).expect(expected);
            assert!(error.contains(expected) && !error.contains("hidden"), "{error}");
        }
        let plain = format!("{KEYS} AWS_ENDPOINT_URL=http://localhost:1 AWS_ALLOW_HTTP=true");
        assert_eq!(error(&plain), None);
    }
}
