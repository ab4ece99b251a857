//! Shell scripts that tests start in place of a program.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::cluster::binary;

/// A path or a text as one word of a shell.
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    format!("'{}'", word.as_ref().to_string_lossy().replace('\'', r"'\''"))
}

/// Writes an executable file.
pub fn write(file: &Path, text: &str) -> Result<()> {
    // If this process opened the file, a child that another test forks at that moment would hold it open for writing, and
    // starting the script would fail with "Text file busy".
    let mut writer = Command::new("sh");
    writer.args(["-c", r#"printf %s "$1" >"$0" && chmod 755 "$0""#]).arg(file).arg(text);
    ensure!(writer.status()?.success(), "cannot write {}", file.display());
    Ok(())
}

/// Writes a script that runs Flotilla through a command, such as `env A=1` or `prlimit --nofile=64`.
pub fn write_wrapper(file: &Path, command: &str) -> Result<()> {
    let program = quoted(binary()?.canonicalize()?);
    write(file, &format!("#!/bin/sh\nexec {command} {program} \"$@\"\n"))
}

/// Writes a script that runs Flotilla with a mount that only it sees. `arguments` are those of `mount`. The script needs root.
pub fn write_wrapper_with_mount(file: &Path, arguments: &str) -> Result<()> {
    let inner = quoted(format!("mount {arguments} && exec \"$@\""));
    write_wrapper(file, &format!("unshare --mount sh -c {inner} sh"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_words_may_contain_spaces_and_quotes() -> Result<()> {
        let word = "it's a $HOME";
        let folder = tempfile::tempdir()?;
        let file = folder.path().join(word);
        write(&file, &format!("#!/bin/sh\nprintf %s {}\n", quoted(word)))?;
        assert_eq!(Command::new(file).output()?.stdout, word.as_bytes());
        Ok(())
    }
}
