//! The URL of the source or the target of an import. No error shows its password.

use clap::ArgMatches;
use clap::parser::ValueSource;
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo};
use zmesh::Address;

use crate::cli::output::failure::{Exit, Failure};

pub(super) struct ServerUrl {
    /// `source` or `target`, which is also the id of its argument.
    pub(super) part: &'static str,
    pub(super) info: ConnectionInfo,
    /// The database that the URL names.
    pub(super) database: Option<i64>,
}

impl ServerUrl {
    pub(super) fn parse(part: &'static str, text: &str) -> Result<Self, Failure> {
        let invalid = || {
            Failure::new(Exit::Usage, format!("the URL of the {part} is not valid")).next(
                "write redis://[USER][:PASSWORD]@HOST:PORT[/DATABASE], rediss://... or \
                 unix://PATH, and percent-encode the password",
            )
        };
        let (url, database) = split_database(text).ok_or_else(invalid)?;
        let info = url.into_connection_info().map_err(|_| invalid())?;
        Ok(Self { part, info, database })
    }

    /// Refuses a password that other users of this machine or of the network could read.
    pub(super) fn check_password(
        &self,
        matches: &ArgMatches,
        allows_plaintext: bool,
    ) -> Result<(), Failure> {
        let Self { part, info, .. } = self;
        if info.redis_settings().password().is_none() {
            return Ok(());
        }
        if matches.value_source(part) == Some(ValueSource::CommandLine) {
            let message =
                format!("the URL of the {part} has a password, and other users can see arguments");
            return Err(Failure::new(Exit::Usage, message)
                .next("pass the URLs in SOURCE_REDIS_URL and TARGET_REDIS_URL"));
        }
        if let ConnectionAddr::Tcp(host, port) = info.addr()
            && !Address::tcp(host, *port).is_local()
            && !allows_plaintext
        {
            let message = format!("the password of the {part} would be sent to {host} unencrypted");
            return Err(Failure::new(Exit::Usage, message)
                .next("use rediss://, or pass --allow-plaintext on a network that you trust"));
        }
        Ok(())
    }
}

/// Splits a URL, as client libraries or Celery read it, into its server and its database.
fn split_database(text: &str) -> Option<(String, Option<i64>)> {
    let text = match text.trim().split_once("://") {
        Some(("redis+socket", rest)) => format!("unix://{rest}"),
        Some((scheme, rest)) => format!("{scheme}://{rest}"),
        None => format!("redis://{}", text.trim()),
    };
    let mut url = redis::parse_redis_url(&text)?;
    let (named, others): (Vec<_>, Vec<_>) = url
        .query_pairs()
        .into_owned()
        .partition(|(name, _)| name == "db" || name == "virtual_host");
    url.query_pairs_mut().clear().extend_pairs(others);
    let mut database = named.into_iter().next().map(|(_, number)| number);
    if !url.scheme().ends_with("unix") {
        database = database.or_else(|| Some(url.path().trim_matches('/').to_owned()));
        url.set_path("");
    }
    let database = database.filter(|it| !it.is_empty()).map(|it| it.parse()).transpose().ok()?;
    Some((url.into(), database))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_is_read_from_the_forms_that_applications_use() {
        for (url, database) in [
            ("host:6379", None),
            ("redis://host/", None),
            (" rediss://:p%40ss@host:6380/0?ssl_cert_reqs=required\n", Some(0)),
            ("valkey://user:pass@[::1]/3/", Some(3)),
            ("redis://host/1?db=2", Some(2)),
            ("unix:///run/redis.sock", None),
            ("redis+socket:///run/redis.sock?virtual_host=4", Some(4)),
        ] {
            let (server, found) = split_database(url).unwrap();
            let info = server.into_connection_info().unwrap();
            assert_eq!((found, info.redis_settings().db()), (database, 0), "{url}");
        }
        assert_eq!(["http://host", "redis://host/cache"].map(split_database), [None, None]);
    }
}
