//! Parses the address of a backup target.
//!
//! Pure.
//! Invariant: an error never repeats the text, which may contain credentials.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

const EXPECTED: &str = "expected a directory, file:///DIRECTORY or s3://BUCKET/PREFIX";

/// Where backups are kept.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Location {
    /// A directory.
    Directory(PathBuf),
    /// A folder in an S3 bucket.
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The start of the objects' names: empty, or ending with a slash.
        prefix: String,
    },
}

impl FromStr for Location {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A mistyped URL such as `s3:/bucket` must not become a local directory.
        let is_scheme = |it: &str| it.chars().all(|it| it.is_ascii_alphanumeric() || it == '+');
        let Some((scheme, rest)) = text.split_once(':').filter(|(it, _)| is_scheme(it)) else {
            let is_path = !text.trim().is_empty() && !text.contains("://");
            return is_path.then(|| Self::Directory(text.into())).ok_or(EXPECTED);
        };
        match (scheme.to_ascii_lowercase().as_str(), rest.strip_prefix("//")) {
            ("file", Some(path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            ("s3", Some(rest)) => s3(rest),
            ("http" | "https", _) => {
                Err("expected s3://BUCKET/PREFIX, with the server's address in AWS_ENDPOINT_URL")
            }
            _ => Err(EXPECTED),
        }
    }
}

fn s3(text: &str) -> Result<Location, &'static str> {
    if text.contains(['@', '?', '#']) {
        return Err("the URL must not have credentials or options: use the AWS_* variables");
    }
    let (bucket, folder) = text.split_once('/').unwrap_or((text, ""));
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-._".contains(it);
    if !bucket.starts_with(char::is_alphanumeric) || !bucket.chars().all(is_plain) {
        return Err("expected a bucket name after s3://; the server belongs in AWS_ENDPOINT_URL");
    }
    let mut prefix = String::new();
    for segment in folder.split_terminator('/') {
        if ["", ".", ".."].contains(&segment) || segment.contains(char::is_control) {
            return Err(
                "a segment of the prefix is empty, `.` or `..`, or has a control character",
            );
        }
        prefix.extend([segment, "/"]);
    }
    Ok(Location::S3 { bucket: bucket.to_owned(), prefix })
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "{}", path.display()),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_urls_are_accepted() {
        for (text, shown) in [
            ("backups", "backups"),
            ("/mnt/a:b", "/mnt/a:b"),
            ("file:///mnt/backups", "/mnt/backups"),
            ("s3://bucket", "s3://bucket/"),
            ("S3://bucket/a/b", "s3://bucket/a/b/"),
            ("s3://bucket/a/", "s3://bucket/a/"),
        ] {
            assert_eq!(text.parse::<Location>().unwrap().to_string(), shown);
        }
    }

    #[test]
    fn mistyped_url_is_no_directory() {
        let wrong =
            ["", "s3:/b", "s3:b", "s3://", "s3:///a", "s3://b//a", "s3://b/../a", " s3://b"];
        let foreign =
            ["gs://b", "file://host/a", "s3://host:9000/b", "s3://id:se/cret@b", "http://h"];
        for text in wrong.into_iter().chain(foreign) {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
