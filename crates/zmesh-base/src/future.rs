//! Futures whose type is erased, so that the code that drives them is compiled once.
//!
//! tokio compiles its task harness, about 40 kB without optimization, for each type of future that
//! is spawned. Tasks that start rarely are therefore [`boxed`] first. For an `async fn`, see
//! [`erased`](crate::erased).

use std::pin::Pin;

/// A future of any type.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Erases the type of a future.
pub fn boxed<'a, F: Future + Send + 'a>(future: F) -> BoxFuture<'a, F::Output> {
    Box::pin(future)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::erased;

    struct Text(String);

    impl Text {
        #[erased]
        async fn append(&mut self, mut parts: std::slice::Iter<'_, &str>) -> Option<usize> {
            self.0.push_str(parts.next()?);
            Some(self.0.len())
        }
    }

    #[tokio::test]
    async fn erased_function_borrows_and_starts_when_it_is_polled() {
        let mut text = Text(String::new());
        drop(text.append(["dropped"].iter()));
        assert_eq!(text.append(["ab", "c"].iter()).await, Some(2));
        assert_eq!(text.append([].iter()).await, None);
        assert_eq!(text.0, "ab");
    }

    /// A permit or a guard is often passed only to be held.
    #[tokio::test]
    async fn erased_function_holds_an_unused_argument_until_it_ends() {
        #[erased]
        async fn holders(_held: Arc<()>, counted: &Arc<()>) -> usize {
            Arc::strong_count(counted)
        }

        let counted = Arc::new(());
        assert_eq!(holders(Arc::clone(&counted), &counted).await, 2);
        assert_eq!(Arc::strong_count(&counted), 1);
    }
}
