//! `zmesh log subjects`, and what the other commands say about such a topic.

use super::nodes::{Served, done};

#[test]
fn records_are_found_and_removed_by_subject() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let words = |line: &'static str| Vec::from_iter(["log"].into_iter().chain(line.split(' ')));
    let log = |line| served.run(&words(line));
    let json = |line| served.json(&words(line));
    let says = |line, exit, text| {
        let run = log(line);
        assert!(run.exit == exit && run.stderr.contains(text), "{run:?}");
    };
    log("subjects configure t --subject-records 2 --records 1");
    let options = &json("subjects configure t --records none")["options"];
    assert!(options["subject_records"] == 2 && options["records"].is_null(), "{options}");
    assert_eq!(log("subjects append t a.1 first --record-id x"), done("OK offset 0\n"));
    assert_eq!(json("subjects append t a.1 again --record-id x")["duplicate"], true);
    says("subjects append t a.1 second --if-absent", 1, "has offset 0");
    log("append t --key a.2 1 2 3");
    log("append t --key b 4 5");
    assert_eq!(log("subjects last t a.*"), done("3\n"));
    assert_eq!(json("subjects list t *.2")["records"], 2);

    assert_eq!(log("groups create t g --filter *.2"), done("OK\n"));
    assert_eq!(log("subjects purge t").exit, 2);
    says("subjects purge t b", 2, "removes up to 2 records");
    log("subjects purge t b --yes");
    says("subjects last t b", 1, "NOT_FOUND");
    assert_eq!(json("groups list t")["lag"], 2);
    assert_eq!(log("subjects purge t --offset 2 --yes"), done("OK 1 record removed\n"));
    assert_eq!((log("read t"), log("read t --from -1")), (done("first\n3\n"), done("3\n")));
    says("subjects configure t --records 1", 2, "removes up to 2 records");
    log("subjects configure t --records 1 --yes");
    assert_eq!(json("subjects show t")["records"], 1);
}

#[test]
fn jobs_of_a_work_queue_go_with_the_topic_and_not_with_a_group() {
    let served = Served::start(&["--data-dir", "data", "--log-groups", "1"]);
    let log = |line: &str| served.run(&Vec::from_iter(["log"].into_iter().chain(line.split(' '))));
    log("subjects configure t --retention work-queue");
    log("groups create t g --filter a.*");
    log("append t --key a.1 1 2");
    assert!(log("groups show t g").stdout.contains("\nfilter     a.*\n"));
    assert_eq!(log("groups delete t g"), done("OK\n"));
    let deleted = log("delete t");
    assert!(deleted.stderr.contains("2 unprocessed jobs"), "{deleted:?}");
}
