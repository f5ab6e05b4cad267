//! Checks that a reader can find every page, and that links lead where they say.

use std::fs;

use super::{files, root};

/// The targets of the links and images of a page, other than URLs.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text.split("](").skip(1).filter_map(|part| part.split(')').next());
    targets.filter(|target| !target.starts_with("http"))
}

/// The anchor of each heading, as GitHub derives it.
fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("\n```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|it| it.is_alphanumeric() || "-_".contains(*it)).collect()
    };
    headings.map(anchor).collect()
}

#[test]
fn links_in_the_documents_lead_somewhere() {
    let mut documents = files("docs", ".md");
    for name in ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"] {
        documents.push((name.to_owned(), fs::read_to_string(root().join(name)).expect(name)));
    }
    let mut broken = Vec::new();
    for (document, text) in documents {
        let own = root().join(&document);
        for link in links(&text) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let file = if path.is_empty() { own.clone() } else { own.parent().unwrap().join(path) };
            let has_anchor = |text: String| anchors(&text).iter().any(|it| it == anchor);
            if !file.exists()
                || !(anchor.is_empty() || fs::read_to_string(file).is_ok_and(has_anchor))
            {
                broken.push(format!("{document}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

/// Asserts that the index in `folder` links to each of the other `pages`.
fn assert_lists(folder: &str, index: &str, pages: impl IntoIterator<Item = (String, String)>) {
    let text = fs::read_to_string(root().join(folder).join(index)).unwrap();
    for (page, _) in pages {
        let name = page.strip_prefix(folder).unwrap();
        let is_listed = name == index || links(&text).any(|link| link == name);
        assert!(is_listed, "add {page} to {folder}{index}");
    }
}

#[test]
fn index_lists_every_page() {
    for folder in ["docs/guide", "docs/operating", "docs/reference"] {
        assert_lists("docs/", "README.md", files(folder, ".md"));
    }
    assert_lists("docs/internals/", "README.md", files("docs/internals", ".md"));
}

#[test]
fn site_has_every_page_for_users() {
    let mut pages = files("docs", ".md");
    pages.retain(|(page, _)| !page.starts_with("docs/internals/"));
    assert_lists("docs/", "SUMMARY.md", pages);
}

#[test]
fn path_to_production_stays_short() {
    const WORDS_MAX: usize = 25_000;
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    let path = index.split("\n## ").find(|it| it.starts_with("From concepts to production"));
    let path = Vec::from_iter(links(path.unwrap()).map(|link| format!("docs/{link}")));
    let mut pages = files("docs", ".md");
    pages.retain(|(page, _)| page.starts_with("docs/tutorial/") || path.contains(page));
    let words: usize = pages.iter().map(|(_, text)| text.split_whitespace().count()).sum();
    assert!(words <= WORDS_MAX, "the path has {words} words: move exceptions to the reference");
}
