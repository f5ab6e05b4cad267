//! A periodic job, a retry, a time limit and a result. `reports.py` is the same in Python.
//!
//! ```text
//! report for May, attempt 2
//! ```

use std::time::Duration;

use zmesh::jobs::{Jobs, Timing};
use zmesh::log::groups::{Job, JobError};

async fn build(job: Job, month: String) -> Result<String, JobError> {
    if job.tries == 1 {
        return Err("the database is busy".into());
    }
    Ok(format!("report for {month}, attempt {}", job.tries))
}

#[expect(clippy::print_stdout, reason = "an example shows its result")]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = zmesh::testing::TestCluster::builder(1).log_groups(1).start().await?;
    let jobs = Jobs::queue(cluster.client(), "reports");
    let _worker = jobs.work(build).time_limit(Duration::from_secs(30)).start().await?;
    jobs.periodic("nightly", Timing::cron("0 3 * * *", "Europe/Berlin"), "this month").await?;
    println!("{}", jobs.enqueue("May").await?.result::<String>(Duration::from_secs(60)).await?);
    Ok(())
}
