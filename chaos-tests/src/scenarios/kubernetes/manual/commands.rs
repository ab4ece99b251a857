//! The fenced commands and files in the pages of the manual.

use std::fs;
use std::path::Path;

use anyhow::Context as _;

/// What a page says to run or to write.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fenced {
    pub(super) commands: Vec<ShellCommand>,
    /// Blocks of YAML that begin with a comment: the name in that comment, and the content.
    pub(super) files: Vec<(String, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShellCommand {
    /// The page and the heading above it, as in `helm.md#Install`.
    pub(super) section: String,
    /// With all its lines.
    pub(super) text: String,
}

impl Fenced {
    /// Reads the pages about Kubernetes.
    pub(super) fn in_manual(docs: &Path) -> anyhow::Result<Self> {
        let mut found = Self::default();
        for page in fs::read_dir(docs.join("install"))? {
            let page = page?;
            found.read(page.file_name().to_str().context("a name")?, &fs::read_to_string(page.path())?);
        }
        found.read("kubernetes.md", &fs::read_to_string(docs.join("reference/kubernetes.md"))?);
        Ok(found)
    }

    fn read(&mut self, page: &str, text: &str) {
        let mut lines = text.lines();
        let mut heading = "";
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            }
            let Some((indent, language)) = line.split_once("```") else { continue };
            let block = lines.by_ref().take_while(|line| line.trim() != "```");
            let block: Vec<&str> = block.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
            let texts = match language {
                "yaml" | "toml" | "json" | "text" => {
                    let name = block.first().and_then(|line| line.strip_prefix("# "));
                    self.files.extend(name.map(|name| (name.to_owned(), block.join("\n") + "\n")));
                    continue;
                }
                "console" => commands(&block, "$ "),
                _ => commands(&block, ""),
            };
            self.commands
                .extend(texts.into_iter().map(|text| ShellCommand { section: format!("{page}#{heading}"), text }));
        }
    }
}

/// Lines without the prompt are output, unless they continue a command.
fn commands(block: &[&str], prompt: &str) -> Vec<String> {
    let is_open = |text: &String| text.ends_with('\\') || (text.contains("<<EOF") && !text.ends_with("\nEOF"));
    let mut found: Vec<String> = Vec::new();
    for line in block {
        if let Some(open) = found.last_mut().filter(|text| is_open(text)) {
            *open += &format!("\n{line}");
        } else if !line.is_empty() && !line.starts_with('#') {
            found.extend(line.strip_prefix(prompt).map(str::to_owned));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_keep_their_lines_and_lose_their_output() {
        let mut found = Fenced::default();
        let page = "## One\n  ```sh\n  a \\\n   b\n  c <<EOF\n  d\n  EOF\n  ```\n```yaml\n# e.yaml\nf: 1\n```\n\
                    ## Two\n```console\n$ g\noutput\n```\n";
        found.read("p.md", page);
        let commands: Vec<_> = found.commands.iter().map(|each| (each.section.as_str(), each.text.as_str())).collect();
        assert_eq!(commands, [("p.md#One", "a \\\n b"), ("p.md#One", "c <<EOF\nd\nEOF"), ("p.md#Two", "g")]);
        assert_eq!(found.files, [("e.yaml".to_owned(), "# e.yaml\nf: 1\n".to_owned())]);
    }
}
