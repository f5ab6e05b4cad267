//! Counts the instructions that each process of zmesh needs for a small message, with callgrind.

use std::path::Path;

use crate::mesh;
use crate::processes::Processes;
use crate::shape::{Kind, Shape};

/// Each shape runs for both numbers of batches. The difference leaves out starting and connecting.
const SHORT: usize = 2;
const LONG: usize = 10;

/// Whether a shape is a stream of small messages.
pub(crate) fn is_counted(shape: &Shape) -> bool {
    shape.bytes() == 128 && (shape.kind() != Kind::Call || shape.has("pipelined"))
}

/// Prints a line for each shape and process, and leaves the profiles in `directory`.
pub(crate) fn count(shapes: &[Shape], directory: &Path) {
    for shape in shapes {
        let profiles = directory.join(shape.name.replace(' ', "-"));
        std::fs::create_dir_all(&profiles).unwrap();
        let roles = ["sender", "receiver", "middle"];
        let roles = &roles[..2 + usize::from(shape.is_forwarded())];
        let [short, long] = [SHORT, LONG].map(|batches| {
            Processes::start(&mesh::SLEEPING, shape, Some(&profiles)).exchange(batches);
            Vec::from_iter(roles.iter().map(|role| total(&profiles.join(role))))
        });
        // A call is a request and a reply.
        let per_operation = if shape.kind() == Kind::Call { 2 } else { 1 };
        let messages = (LONG - SHORT) * shape.batch() * per_operation;
        for (role, (short, long)) in roles.iter().zip(short.iter().zip(long)) {
            println!("{}: {role}\t{}", shape.name, long.saturating_sub(*short) / messages);
        }
    }
}

fn total(profile: &Path) -> usize {
    let text = std::fs::read_to_string(profile).unwrap();
    let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
    total.expect("a profile has a total").parse().unwrap()
}
