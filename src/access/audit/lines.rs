//! Reads a file of the audit log from its end, so that a search finds the newest records first and need not parse the others.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// How many bytes are read at a time.
const BLOCK_BYTES: u64 = 256 << 10;

/// Calls `each` with blocks of whole lines: the last block first, and the lines of each in their own order.
pub(super) fn each_block_from_the_end(file: &File, mut each: impl FnMut(&[u8])) -> io::Result<()> {
    let mut end = file.metadata()?.len();
    // The end of a line that begins in an earlier block.
    let mut rest = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(BLOCK_BYTES);
        let mut block = vec![0; (end - start) as usize];
        match file.read_exact_at(&mut block, start) {
            // The log has taken back a line that it could not write whole.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                end = file.metadata()?.len().min(end - 1);
                rest.clear();
                continue;
            }
            read => read?,
        }
        block.append(&mut rest);
        let first_whole = match block.iter().position(|byte| *byte == b'\n') {
            _ if start == 0 => 0,
            Some(newline) => newline + 1,
            None => block.len(),
        };
        each(&block[first_whole..]);
        block.truncate(first_whole);
        rest = block;
        end = start;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn every_line_comes_once_and_whole_even_if_it_is_longer_than_a_block() {
        let mut lines = Vec::from_iter((0..60_000).map(|number| format!("line {number}")));
        lines.insert(30_000, "x".repeat(3 * BLOCK_BYTES as usize));
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(lines.join("\n").as_bytes()).unwrap();
        let mut blocks = Vec::new();
        each_block_from_the_end(&file, |block| blocks.push(String::from_utf8(block.to_vec()).unwrap())).unwrap();
        assert!(blocks[0].ends_with("line 59999") && blocks.len() > 3);
        assert!(blocks.iter().rev().flat_map(|block| block.lines()).eq(lines.iter().map(String::as_str)));
    }
}
