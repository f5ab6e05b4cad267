//! `zmesh serve --threads`: members whose log runs on threads of its own.

use zmesh::kv::Kv;
use zmesh::log::{Log, Record};
use zmesh_testkit::processes::{DEADLINE, Processes};

/// The names of the threads that run Raft groups.
#[cfg(target_os = "linux")]
fn raft_threads(pid: u32) -> Vec<String> {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    // A thread may end in the meantime.
    let names = tasks.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("zmesh-raft")).collect()
}

#[tokio::test]
async fn data_survives_a_stop_and_a_change_of_the_number_of_threads() {
    let mut processes = Processes::describe(1, &[]);
    for (round, threads) in [3_usize, 1, 2].into_iter().enumerate() {
        processes.set_environment(0, [("ZMESH_THREADS", threads.to_string().into())]);
        processes.spawn(0).await;
        #[cfg(target_os = "linux")]
        assert_eq!(raft_threads(processes.pid(0)).len(), threads - 1);
        let client = processes.client(&format!("client{round}"), 0).await;
        let kv = Kv::new(&client).with_timeout(DEADLINE);
        assert_eq!(kv.get("key").await.unwrap().is_some(), round > 0);
        kv.set("key", "value").await.unwrap();
        let topic = Log::new(&client).with_timeout(DEADLINE).topic("events");
        topic.append(Record::new("record")).await.unwrap();
        assert_eq!(topic.end().await.unwrap(), round as u64 + 1);
        processes.stop(0).await;
    }
}

#[tokio::test]
async fn member_whose_directory_is_rejected_never_reports_ready() {
    let mut processes = Processes::start_with(1, &["--threads", "3"]).await;
    processes.stop(0).await;
    for file in std::fs::read_dir(processes.data_dir(0).join("kv")).unwrap() {
        std::fs::write(file.unwrap().path(), [0xAB; 4_096]).unwrap();
    }
    let (code, log) = processes.try_spawn(0).await.unwrap_err();
    assert_eq!(code, Some(5), "{log}");
}
