//! Paged rows equal a plain map, also in clones, in copies and on a failing disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::*;
use crate::wal::{Disk, Fault, MemoryDisk, Operation};

type RowMap = BTreeMap<u64, (String, IndexRow)>;

fn pager() -> (Arc<MemoryDisk>, IndexPager) {
    let disk = Arc::new(MemoryDisk::new());
    disk.create_dir("/log".as_ref()).unwrap();
    (Arc::clone(&disk), IndexPager::new(disk, "/log".into()))
}

fn push(index: &mut SubjectIndex, subject: &str, offset: u64) -> IndexRow {
    let bytes = offset * 7 % 1_000;
    let lifetime = RowLifetime::default();
    let row = IndexRow { offset, subject: 0, bytes, time: offset / 3, lifetime, due: 0 };
    IndexRow { subject: index.rows.push(subject.as_bytes(), row), ..row }
}

fn filled(pager: &IndexPager, subject: impl Fn(u64) -> &'static str) -> SubjectIndex {
    let mut index = SubjectIndex::default();
    for offset in 0..100_000 {
        push(&mut index, subject(offset), offset);
        index.rows.page_out(pager);
    }
    index
}

fn assert_same(rows: &IndexRows, model: &RowMap, from: u64) {
    let all = rows.keys(0..u64::MAX).map(|(offset, _)| rows.get(offset).unwrap());
    assert!(all.eq(model.values().map(|it| it.1)));
    for patterns in [&[][..], &["s.0"], &["s.5"], &["s.4", "s.6"], &["s.0", "s.5"], &["s.*"]] {
        let filter = SubjectFilter::new(patterns);
        let passing = model.iter().filter(|(_, it)| filter.matches(it.0.as_bytes()));
        let mut offsets = Vec::from_iter(passing.map(|(offset, _)| *offset));
        assert_eq!(rows.last_matching(&filter), offsets.last().copied());
        offsets.retain(|it| *it >= from);
        assert_eq!(rows.count_matching(&filter, from..u64::MAX), offsets.len() as u64);
        assert!(rows.matching(&filter, from..u64::MAX).map(|it| it.0).eq(offsets));
    }
}

#[test]
fn paged_rows_equal_a_map() {
    for seed in 0..6 {
        let (disk, pager) = pager();
        let mut random = fastrand::Rng::with_seed(seed);
        let [mut index, mut copy]: [SubjectIndex; 2] = Default::default();
        let mut model = RowMap::new();
        let mut end = 0;
        for round in 0..8 {
            let before = index.clone();
            let model_before = model.clone();
            disk.heal();
            if round == seed {
                disk.fail_all(Operation::Write, Fault::Full);
            }
            for _ in 0..300 {
                let subject = format!("s.{}", random.u8(..).trailing_zeros());
                end += random.u64(1..30);
                model.insert(end, (subject.clone(), push(&mut index, &subject, end)));
                if let Some((&offset, _)) = model.range(random.u64(..2 * end)..).next() {
                    assert_eq!(
                        index.rows.remove(offset).unwrap().0,
                        model.remove(&offset).unwrap().1
                    );
                }
                index.rows.page_out(&pager);
            }
            for piece in index.pieces(Some(&before)) {
                copy.take(piece).unwrap();
                copy.rows.page_out(&pager);
            }
            for (index, model) in [(&index, &model), (&copy, &model), (&before, &model_before)] {
                assert_same(&index.rows, model, random.u64(..end));
            }
            assert!(copy == index, "seed {seed}");
        }
        assert!(disk.count(Operation::Read) > 100);
    }
}

#[test]
fn old_rows_leave_memory_and_a_rare_subject_reads_only_its_pages() {
    let (disk, pager) = pager();
    let subject = |at| {
        if at % 10_000 == 1 {
            "rare"
        } else if at % 2 == 0 {
            "a"
        } else {
            "b"
        }
    };
    let paged = filled(&pager, subject);
    let whole = filled(&IndexPager::default(), subject);
    assert!(paged.memory() * 8 < whole.memory(), "{} of {}", paged.memory(), whole.memory());
    assert_eq!(paged.rows.matching(&SubjectFilter::new(["rare"]), 0..u64::MAX).count(), 10);
    assert_eq!(disk.count(Operation::Read), 10);
    assert!(paged == whole);
}

/// A member of 512 MiB has 670 bytes for each of 100,000 subjects. The peak comes just before the
/// subjects stop listing their rows.
#[test]
fn subject_with_a_hundred_rows_never_takes_560_bytes() {
    let subjects = zmesh_base::tier::scale(1_000, 100_000);
    let pager = pager().1;
    let mut index = SubjectIndex::default();
    let mut peak = 0;
    for offset in 0..100 * subjects {
        push(&mut index, &format!("s.{}", offset % subjects), offset);
        index.rows.page_out(&pager);
        peak = peak.max(index.rows.memory() / subjects);
    }
    assert!(peak < 560, "{peak}");
}

#[test]
fn count_reads_few_pages_if_all_rows_match_or_few_are_left_out() {
    let (disk, pager) = pager();
    let rows = filled(&pager, |at| if at % 2 == 0 { "a" } else { "b" }).rows;
    assert_eq!(rows.count_matching(&SubjectFilter::new(["*"]), 50_000..u64::MAX), 50_000);
    assert_eq!(rows.count_matching(&SubjectFilter::new(["a"]), 100..u64::MAX), 49_950);
    assert!(disk.count(Operation::Read) < 9);
}

#[test]
#[should_panic = "no record is lost"]
fn unreadable_page_is_not_taken_for_removed_rows() {
    let (disk, pager) = pager();
    let index = filled(&pager, |_| "a");
    disk.fail_all(Operation::Read, Fault::Broken);
    index.rows.get(0);
}
