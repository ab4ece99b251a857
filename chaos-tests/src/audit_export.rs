//! Reads the output of `flotilla audit --changes --csv`, as an auditor would.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

/// The rows that say what may be missing.
#[must_use]
pub fn remarks(csv: &str) -> Vec<&str> {
    csv.lines().filter(|line| line.starts_with(',')).collect()
}

/// The digest of each `REPOSITORY:TAG` after all changes, except for the names that begin with `left_out`.
///
/// # Errors
/// A change does not continue from the one before it, so one is missing or repeated.
pub fn tags(csv: &str, left_out: &str) -> Result<BTreeMap<String, String>> {
    let mut changes = Vec::new();
    // The effects are the last column, and those on tags have no comma.
    for effect in csv.lines().filter_map(|line| line.rsplit(',').next()).flat_map(|cell| cell.split(" | ")) {
        if let [revision, "set_tag" | "delete_tag", name, before, after] = Vec::from_iter(effect.split(' '))[..]
            && !name.starts_with(left_out)
        {
            changes.push((revision.parse::<u64>()?, name, before, after));
        }
    }
    changes.sort_by_key(|(revision, ..)| *revision);
    let mut tags = BTreeMap::<String, String>::new();
    for (revision, name, before, after) in changes {
        let known = tags.insert(name.to_owned(), after.to_owned());
        ensure!(
            known.as_deref().unwrap_or("none") == before,
            "revision {revision} moves {name} from {before}, not from {known:?}"
        );
    }
    tags.retain(|_, digest| digest != "none");
    Ok(tags)
}

#[cfg(test)]
mod tests {
    use super::tags;

    #[test]
    fn a_missing_or_repeated_change_is_noticed() {
        let rows =
            ["t,3 delete_tag a:1 y none | 3 set_tag a:2 none y", "t,2 set_tag a:1 x y", "t,1 set_tag a:1 none x"];
        assert_eq!(tags(&rows.join("\n"), "hub/").unwrap(), [("a:2".to_owned(), "y".to_owned())].into());
        assert!(tags(&[rows[0], rows[2]].join("\n"), "hub/").is_err());
        assert!(tags(&[rows[2], rows[2]].join("\n"), "hub/").is_err());
    }
}
