//! The `[gateway]` settings: the HTTP gateway.

use std::path::PathBuf;

use crate::config::declare::settings;

settings! {
    /// The HTTP gateway: metrics, health probes, the console and the API.
    #[command(next_help_heading = "HTTP")]
    gateway: GatewaySettings {
        /// Address to serve HTTP on, such as 127.0.0.1:7780 [default: no HTTP].
        ///
        /// Serves metrics, health probes, the API and the web console. An address that other
        /// machines can reach requires a token and TLS. On a node with keys, every address requires
        /// a token.
        #[arg(long, env = "ZMESH_HTTP", value_name = "ADDRESS")]
        http: String;

        /// File with the tokens accepted from HTTP clients, one per line
        /// [default: no authentication].
        ///
        /// Each token must have at least 16 characters. A running node reloads the file within a
        /// second. Under a policy, these tokens have the identity token-file-http.
        #[arg(long = "http-token-file", env = "ZMESH_HTTP_TOKEN_FILE", value_name = "FILE")]
        token_file: PathBuf;

        /// PEM file with the TLS certificate chain for HTTP [default: no TLS].
        #[arg(long = "http-cert", env = "ZMESH_HTTP_CERT", value_name = "FILE")]
        tls_cert: PathBuf;

        /// PEM file with the private key of the TLS certificate [default: no TLS].
        #[arg(long = "http-key", env = "ZMESH_HTTP_KEY", value_name = "FILE")]
        tls_key: PathBuf;

        /// Allow other machines to use HTTP without TLS [default: false].
        ///
        /// All traffic, including tokens, can then be intercepted. Intended for use behind a
        /// TLS-terminating proxy. The other ports still need TLS.
        #[arg(long = "http-without-tls", env = "ZMESH_HTTP_WITHOUT_TLS", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        without_tls: bool = false;
    }
}
