//! A revision bound to its cluster, for applications that persist it.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

/// A revision of the store, with the cluster in which it is valid.
///
/// Revisions are specific to a cluster. An application that resumed from a bare number in another
/// cluster would silently miss changes or see the wrong ones. Every method that accepts a revision
/// number also accepts this type, and fails with
/// [`ClientError::OtherCluster`](crate::replica::ClientError::OtherCluster) if the cluster differs.
/// A bare number refers to the current cluster.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv, stored: String) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::kv::{KeyRange, Revision};
///
/// let mut watch = kv.watch(KeyRange::prefix("jobs/")).after(stored.parse::<Revision>()?).await?;
/// let event = watch.next().await?;
/// println!("{event:?}; store {} to resume after it", watch.revision());
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct Revision {
    /// The cluster, or `None` for the current one.
    pub cluster: Option<Uuid>,
    /// The revision number.
    pub number: u64,
}

/// The text is not a valid revision.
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

    /// A stored revision must parse back to the same value.
    #[test]
    fn text_round_trips() {
        let cluster = Some(Uuid::from_u128(0xfeed));
        for revision in [Revision { cluster, number: u64::MAX }, Revision::from(0)] {
            assert_eq!(revision.to_string().parse(), Ok(revision));
        }
        for text in ["", "x", "17@", "17@x", "@", "-1", "17@17"] {
            assert_eq!(text.parse::<Revision>(), Err(InvalidRevision), "{text}");
        }
    }
}
