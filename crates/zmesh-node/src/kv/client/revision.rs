//! A revision together with the cluster that it belongs to, for programs that store it.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

/// A revision of the store, with the cluster in which it is valid.
///
/// Every cluster has revisions of its own: a program that continued from a bare number in another one would
/// miss changes, or see others, without noticing. Every method that takes a number as a revision also takes
/// this, and fails with [`ClientError::OtherCluster`](crate::replica::ClientError::OtherCluster) if the
/// cluster is another one. A bare number is taken for one of the present cluster.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv, stored: String) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::kv::{KeyRange, Revision};
///
/// let mut watch = kv.watch(KeyRange::prefix("jobs/")).after(stored.parse::<Revision>()?).await?;
/// let event = watch.next().await?;
/// println!("{event:?}; store {} to go on after it", watch.revision());
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Revision {
    /// The cluster; none for the present one.
    pub cluster: Option<Uuid>,
    /// The number.
    pub number: u64,
}

/// The text is not a revision.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("expected a revision, such as 17, or with its cluster, REVISION@CLUSTER")]
pub struct InvalidRevision;

impl From<u64> for Revision {
    fn from(number: u64) -> Self {
        Self { cluster: None, number }
    }
}

/// `17@00000000-0000-0000-0000-000000000000`, or `17` without a cluster.
impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, number } = self;
        match cluster {
            Some(cluster) => write!(f, "{number}@{cluster}"),
            None => write!(f, "{number}"),
        }
    }
}

impl FromStr for Revision {
    type Err = InvalidRevision;

    fn from_str(text: &str) -> Result<Self, InvalidRevision> {
        let (number, cluster) = match text.split_once('@') {
            Some((number, cluster)) => {
                (number, Some(cluster.parse().map_err(|_| InvalidRevision)?))
            }
            None => (text, None),
        };
        let number = number.parse().map_err(|_| InvalidRevision)?;
        Ok(Self { cluster, number })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a program has stored must mean the same when it is read again.
    #[test]
    fn text_is_read_as_it_was_written() {
        let cluster = Some(Uuid::from_u128(0xfeed));
        for revision in [Revision { cluster, number: u64::MAX }, Revision::from(0)] {
            assert_eq!(revision.to_string().parse(), Ok(revision));
        }
        for text in ["", "x", "17@", "17@x", "@", "-1", "17@17"] {
            assert_eq!(text.parse::<Revision>(), Err(InvalidRevision), "{text}");
        }
    }
}
