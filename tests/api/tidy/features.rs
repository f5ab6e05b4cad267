//! The rule for which crates may ask for which features.

use zmesh_base::feature::LEVEL_FLOOR;

use super::{code, source_folders, sources};

/// A member never serves below the floor, so elsewhere the question has only one answer.
#[test]
fn only_crates_that_replay_entries_name_features_up_to_the_floor() {
    let mut features = Vec::new();
    for line in include_str!("../../../crates/zmesh-base/src/feature.rs").lines() {
        if let Some((name, level)) = line.trim().trim_end_matches(',').split_once(" = ")
            && level.parse().is_ok_and(|level: u32| level <= LEVEL_FLOOR)
        {
            features.push(name);
        }
    }
    assert!(features.contains(&"JobQueues"), "the table of features was not understood");

    let replaying = ["zmesh-commands", "zmesh-log", "zmesh-replica", "zmesh-store"];
    let replays = |folder: &str| replaying.iter().any(|name| folder.contains(name));
    let folders = source_folders().filter(|folder| !replays(folder));
    let mut found = Vec::new();
    for (file, text) in folders.flat_map(|folder| sources(&folder)) {
        for rest in code(&text).split("Feature::").skip(1) {
            let name = rest.split(|c: char| !c.is_alphanumeric()).next().unwrap();
            if features.contains(&name) {
                found.push(format!("{file}: {name}"));
            }
        }
    }
    assert!(found.is_empty(), "these features are always present: {found:#?}");
}
