use flate2::Compression;
use flate2::write::GzEncoder;
use tar::{Builder, EntryType, Header};

use super::readme::{DEPTH_MAX, TREE_MAX};
use super::*;

/// An entry of an archive: its type, its name and its content.
type Packed<'a> = (EntryType, &'a str, &'a [u8]);

const VALUES: Packed<'static> = (EntryType::Regular, "app/values.yaml", b"replicas: 1\r\n");
const README: Packed<'static> = (EntryType::Regular, "app/README.md", b"Hello");

fn packed(entries: &[Packed<'_>], compression: Compression) -> Vec<u8> {
    let mut archive = Builder::new(GzEncoder::new(Vec::new(), compression));
    for (kind, name, content) in entries {
        let mut header = Header::new_gnu();
        // `set_path` refuses hostile names.
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(*kind);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, *content).unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap()
}

fn read(entries: &[Packed<'_>]) -> HelmFiles {
    HelmFiles::read(&packed(entries, Compression::default()))
}

fn depth(parts: &[ReadmePart]) -> usize {
    let of_part = |part: &ReadmePart| match part {
        ReadmePart::Element(_, inner) => 1 + depth(inner),
        _ => 0,
    };
    parts.iter().map(of_part).max().unwrap_or(0)
}

#[test]
fn only_the_charts_own_files_are_read() {
    let files = read(&[
        (EntryType::Regular, "app/charts/db/values.yaml", b"of a subchart"),
        (EntryType::Regular, "app/charts/db/README.md", b"of a subchart"),
        (EntryType::Regular, "../values.yaml", b"outside"),
        (EntryType::Regular, "/values.yaml", b"outside"),
        (EntryType::Symlink, "app/values.yaml", b""),
        (EntryType::Link, "app/README.md", b""),
        (EntryType::GNULongName, "././@LongLink", b"app/charts/db/values.yaml\0"),
        (EntryType::Regular, "app/values.yaml", b"renamed"),
        (EntryType::XHeader, "pax", b"32 path=app/charts/db/README.md\n"),
        (EntryType::Regular, "app/README.md", b"renamed"),
        (EntryType::XHeader, "pax", b"13 mtime=1.5\n"),
        VALUES,
        README,
    ]);
    assert!(!files.is_incomplete);
    assert_eq!(files.values.unwrap().text, "replicas: 1\n");
    assert_eq!(files.readme.unwrap().parts, Readme::parse("Hello").parts);
}

#[test]
fn a_bomb_is_not_unpacked() {
    let zeros = vec![0; 4 << 20];
    for kind in [EntryType::Regular, EntryType::GNULongName, EntryType::XHeader] {
        let files = read(&[VALUES, (kind, "app/bomb", zeros.as_slice()), (EntryType::Regular, "app/a", b""), README]);
        assert!(files.is_incomplete && files.readme.is_none() && files.values.is_some(), "{kind:?}");
    }
}

#[test]
fn the_search_ends_after_many_entries() {
    let empty: Packed<'_> = (EntryType::Regular, "app/empty", b"");
    let mut entries = vec![empty; ENTRIES_MAX];
    entries.push(README);
    let files = HelmFiles::read(&packed(&entries, Compression::none()));
    assert!(files.is_incomplete && files.readme.is_none());
}

#[test]
fn long_files_are_cut_even_if_they_are_no_text() {
    let junk = vec![0xff; VALUES_MAX + 1];
    let entries = ["app/values.yaml", "app/README.md"].map(|name| (EntryType::Regular, name, junk.as_slice()));
    let files = HelmFiles::read(&packed(&entries, Compression::none()));
    let values = files.values.unwrap();
    assert!(values.is_cut && values.text.len() <= VALUES_MAX && files.readme.unwrap().is_cut);
}

#[test]
fn a_damaged_archive_is_not_taken_for_one_without_files() {
    assert!(HelmFiles::read(b"this is no archive").is_incomplete);
    assert!(HelmFiles::read(&packed(&[README], Compression::none())[..100]).is_incomplete);
    assert!(!read(&[README]).is_incomplete);
}

#[test]
fn deep_or_large_markdown_is_cut() {
    let wide_table = format!("{}\n{}\n{}", "|a".repeat(300), "|-".repeat(300), "|b\n".repeat(300));
    let emphasis = format!("{0}a{0}", "*".repeat(2000));
    for markdown in [">".repeat(5000), "- ".repeat(2000) + "a", emphasis, wide_table, "a\n\n".repeat(40_000)] {
        let readme = Readme::parse(&markdown);
        assert!(readme.is_cut, "{markdown:.20}");
        assert!(depth(&readme.parts) <= DEPTH_MAX && readme.bytes < TREE_MAX + 4096, "{markdown:.20}");
    }
}

#[test]
fn tables_with_too_many_cells_in_all_are_text() {
    let is_table =
        |markdown: &str| matches!(Readme::parse(markdown).parts[0], ReadmePart::Element(ReadmeElement::Table(_), _));
    let table = format!("{}\n{}\n{}\n", "|a".repeat(100), "|-".repeat(100), "b\n".repeat(100));
    assert!(is_table(&table));
    for end in ["\n", "\r"] {
        assert!(!is_table(&table.replace("b\n", &format!("b{end}")).repeat(20)));
    }
}
