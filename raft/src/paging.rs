//! Reads a long list one page at a time, so that only one page is in memory. The state may change between two pages.

/// The pages of a list, up to the first that is empty or cannot be read. `read` gets the last row of the previous page, and returns
/// the rows after it.
pub fn pages<Row: Clone, E>(
    mut read: impl FnMut(Option<&Row>) -> Result<Vec<Row>, E>,
) -> impl Iterator<Item = Result<Vec<Row>, E>> {
    let mut last = None;
    let mut has_ended = false;
    std::iter::from_fn(move || {
        if has_ended {
            return None;
        }
        let page = read(last.as_ref());
        last = page.as_ref().ok().and_then(|rows| rows.last().cloned());
        has_ended = last.is_none();
        match page {
            Ok(rows) if rows.is_empty() => None,
            page => Some(page),
        }
    })
}

/// The rows of all [`pages`] of a list.
pub fn rows<Row: Clone, E>(
    read: impl FnMut(Option<&Row>) -> Result<Vec<Row>, E>,
) -> impl Iterator<Item = Result<Row, E>> {
    pages(read).flat_map(|page| {
        let (rows, error) = match page {
            Ok(rows) => (rows, None),
            Err(error) => (Vec::new(), Some(error)),
        };
        rows.into_iter().map(Ok).chain(error.map(Err))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_page_does_not_end_the_list() {
        let read = |last: Option<&u8>| match last {
            None => Ok::<_, ()>(vec![1, 2]),
            Some(2) => Ok(vec![3]),
            Some(3) => Ok(vec![4, 5]),
            Some(_) => Ok(Vec::new()),
        };
        assert_eq!(rows(read).collect::<Result<Vec<_>, _>>(), Ok(vec![1, 2, 3, 4, 5]));
        assert_eq!(pages(read).count(), 3);
    }

    #[test]
    fn an_error_is_the_last_item() {
        let read = |last: Option<&u8>| if last.is_none() { Ok(vec![1]) } else { Err("damaged") };
        assert_eq!(Vec::from_iter(rows(read)), [Ok(1), Err("damaged")]);
    }
}
