//! The exporter's settings, from `--otlp` and the standard `OTEL_*` variables. The SDK reads those
//! for headers, sampling and batching itself.
//!
//! Pure: the environment is passed in.

use std::path::PathBuf;
use std::time::Duration;

/// The path that is appended to the address of a collector.
const PATH: &str = "/v1/traces";
/// The only protocol that the exporter speaks.
const PROTOCOL: &str = "http/protobuf";
/// The default timeout for sending one batch.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Where and how spans are sent.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct ExportSettings {
    pub(super) endpoint: String,
    pub(super) timeout: Duration,
    /// The PEM file of the authorities to trust instead of the public ones.
    pub(super) authorities: Option<PathBuf>,
    /// The PEM files of the client's certificate and key.
    pub(super) identity: Option<(PathBuf, PathBuf)>,
}

impl ExportSettings {
    /// Returns `None` if nothing is to be exported, or the reason why the settings are unusable.
    pub(super) fn resolve(
        address: Option<&str>,
        lookup: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, String> {
        let get = |name: &str| {
            lookup(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        let for_traces = |name: &str| get(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"));
        let for_all = |name: &str| get(&format!("OTEL_EXPORTER_OTLP_{name}"));
        let option = |name: &str| for_traces(name).or_else(|| for_all(name));
        let is = |name, value: &str| get(name).is_some_and(|set| set.eq_ignore_ascii_case(value));
        if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
            return Ok(None);
        }
        let base =
            || for_all("ENDPOINT").map(|base| format!("{}{PATH}", base.trim_end_matches('/')));
        let endpoint = address.map(complete).or_else(|| for_traces("ENDPOINT")).or_else(base);
        let Some(endpoint) = endpoint else { return Ok(None) };
        // The variable describes the endpoint of the environment, not that of `--otlp`.
        if let Some(other) = option("PROTOCOL").filter(|set| address.is_none() && set != PROTOCOL) {
            return Err(format!("the protocol {other:?} is not supported, only {PROTOCOL}"));
        }
        let identity = match (option("CLIENT_CERTIFICATE"), option("CLIENT_KEY")) {
            (Some(certificate), Some(key)) => Some((certificate.into(), key.into())),
            (None, None) => None,
            (Some(_), None) | (None, Some(_)) => {
                return Err("a client certificate and its key must be set together".to_owned());
            }
        };
        let is_tls = endpoint.to_ascii_lowercase().starts_with("https://");
        let authorities = option("CERTIFICATE").or_else(|| get("SSL_CERT_FILE"));
        let millis = option("TIMEOUT").and_then(|millis| millis.parse::<u32>().ok());
        let timeout = millis.filter(|millis| *millis > 0).map(u64::from).map(Duration::from_millis);
        Ok(Some(Self {
            endpoint,
            timeout: timeout.unwrap_or(TIMEOUT),
            authorities: authorities.filter(|_| is_tls).map(PathBuf::from),
            identity: identity.filter(|_| is_tls),
        }))
    }
}

/// Completes an address with the default scheme and path.
fn complete(address: &str) -> String {
    let address = address.trim().trim_end_matches('/');
    let scheme = if address.contains("://") { "" } else { "http://" };
    let (_, rest) = address.split_once("://").unwrap_or(("", address));
    let path = if rest.contains('/') { "" } else { PATH };
    format!("{scheme}{address}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "https://base/otlp/");

    fn resolve(
        address: Option<&str>,
        set: &[(&str, &str)],
    ) -> Result<Option<ExportSettings>, String> {
        let lookup = |name: &str| set.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        ExportSettings::resolve(address, lookup)
    }

    #[test]
    fn flag_precedes_the_variable_for_traces_and_that_for_all_signals() {
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://traces/in");
        for (address, set, endpoint) in [
            (Some("localhost:4318"), &[traces, BASE][..], "http://localhost:4318/v1/traces"),
            (Some("http://localhost:4318/"), &[], "http://localhost:4318/v1/traces"),
            (Some("https://api.example/otlp/v1/traces"), &[], "https://api.example/otlp/v1/traces"),
            (None, &[traces, BASE], "http://traces/in"),
            (None, &[(traces.0, " "), BASE], "https://base/otlp/v1/traces"),
        ] {
            assert_eq!(resolve(address, set).unwrap().unwrap().endpoint, endpoint);
        }
    }

    #[test]
    fn nothing_is_exported_without_a_collector_or_when_disabled() {
        assert_eq!(resolve(None, &[]), Ok(None));
        assert_eq!(resolve(Some("localhost"), &[("OTEL_SDK_DISABLED", "TRUE")]), Ok(None));
        assert_eq!(resolve(None, &[BASE, ("OTEL_TRACES_EXPORTER", "none")]), Ok(None));
    }

    #[test]
    fn authorities_are_only_read_for_https() {
        let system = ("SSL_CERT_FILE", "system.pem");
        let own = ("OTEL_EXPORTER_OTLP_CERTIFICATE", "own.pem");
        let authorities = |address, set: &[_]| resolve(address, set).unwrap().unwrap().authorities;
        assert_eq!(authorities(None, &[BASE, system, own]), Some("own.pem".into()));
        assert_eq!(authorities(None, &[BASE, system]), Some("system.pem".into()));
        assert_eq!(authorities(Some("localhost"), &[system]), None);
    }

    #[test]
    fn unusable_settings_are_reported() {
        let grpc = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
        assert!(resolve(None, &[BASE, grpc]).unwrap_err().contains("grpc"));
        assert!(resolve(Some("localhost"), &[grpc]).unwrap().is_some());
        resolve(None, &[BASE, ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "key.pem")]).unwrap_err();
    }
}
