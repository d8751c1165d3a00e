//! Changes to a document. A command collects [`Edits`], which become one [`Splice`] of the text.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::{Error, Kind, Node};

/// Replaces a range of a document's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Splice {
    pub range: Range<usize>,
    pub text: Vec<u8>,
}

/// Replacements in one document, in any order. One that lies inside another is dropped.
#[derive(Debug)]
pub struct Edits<'a> {
    document: &'a [u8],
    /// Each range of the document, and the range of `texts` that replaces it.
    edits: Vec<(Range<usize>, Range<usize>)>,
    texts: Vec<u8>,
    bytes_max: usize,
}

impl<'a> Edits<'a> {
    /// The new texts may have `bytes_max` bytes together.
    #[must_use]
    pub fn new(document: &'a [u8], bytes_max: usize) -> Self {
        Self { document, edits: Vec::new(), texts: Vec::new(), bytes_max }
    }

    /// Replaces a range with the concatenation of `parts`.
    pub fn replace(&mut self, range: Range<usize>, parts: &[&[u8]]) -> Result<(), Error> {
        let start = self.texts.len();
        if parts.iter().fold(start, |sum, part| sum + part.len()) > self.bytes_max {
            return Err(Error::TooLarge);
        }
        parts.iter().for_each(|part| self.texts.extend_from_slice(part));
        self.edits.push((range, start..self.texts.len()));
        Ok(())
    }

    /// Adds the concatenation of `parts` after the last child of an array or object.
    pub fn append(&mut self, parent: Node<'_>, parts: &[&[u8]]) -> Result<(), Error> {
        let comma: &[u8] = if parent.inner().is_empty() { b"" } else { b"," };
        self.replace(parent.last_offset()..parent.last_offset(), &[&[comma], parts].concat())
    }

    /// Applies a merge patch (RFC 7396) to a value.
    pub fn merge(&mut self, target: Node<'_>, patch: Node<'_>) -> Result<(), Error> {
        // The patch counts in full, because it is read even where it only deletes.
        self.bytes_max = self.bytes_max.checked_sub(patch.text.len()).ok_or(Error::TooLarge)?;
        let mut merged = Vec::new();
        merge(Some(target), patch, &mut merged);
        self.replace(target.range(), &[&merged])
    }

    /// Removes values other than the root. Returns their number, without those that lie inside another.
    pub fn remove(&mut self, mut nodes: Vec<Node<'_>>) -> usize {
        nodes.sort_unstable_by_key(|node| node.start);
        let mut count = 0;
        let mut last_end = 0;
        for node in nodes {
            let Range { start, end } = node.range();
            let start = start - node.quoted_name.len() - usize::from(!node.quoted_name.is_empty());
            if start < last_end {
                continue;
            }
            // One comma goes with the value: the one before it, unless no earlier sibling stays.
            let has_comma = |at: usize| self.document.get(at) == Some(&b',');
            let range = match start > last_end && has_comma(start - 1) {
                true => start - 1..end,
                false => start..end + usize::from(has_comma(end)),
            };
            last_end = range.end;
            count += 1;
            self.edits.push((range, 0..0));
        }
        count
    }

    /// The splice from the first changed byte through the last. `None` if there is no edit.
    #[must_use]
    pub fn into_splice(mut self) -> Option<Splice> {
        self.edits.sort_by_key(|(range, _)| (range.start, Reverse(range.end)));
        self.edits.dedup_by(|(next, _), (kept, _)| next.start < kept.end || next == kept);
        let start = self.edits.first()?.0.start;
        let mut splice = Splice { range: start..start, text: Vec::with_capacity(self.texts.len()) };
        for (range, text) in self.edits {
            splice.text.extend_from_slice(self.document.get(splice.range.end..range.start)?);
            splice.text.extend_from_slice(self.texts.get(text)?);
            splice.range.end = range.end;
        }
        // A merge replaces its whole target, of which it usually changes little.
        let old = self.document.get(splice.range.clone())?;
        let same_start = old.iter().zip(&splice.text).take_while(|(old, new)| old == new).count();
        splice.text.drain(..same_start);
        let rest = old.iter().skip(same_start);
        let same_end = rest.rev().zip(splice.text.iter().rev()).take_while(|(old, new)| old == new).count();
        splice.text.truncate(splice.text.len() - same_end);
        Some(Splice { range: start + same_start..splice.range.end - same_end, text: splice.text })
    }
}

/// Appends the patched value to `out`.
fn merge(target: Option<Node<'_>>, patch: Node<'_>, out: &mut Vec<u8>) {
    if patch.kind() != Kind::Object {
        return out.extend_from_slice(patch.text);
    }
    out.push(b'{');
    let first = out.len();
    let mut push_member = |name: &[u8], old: Option<Node<'_>>, change: Option<Node<'_>>| {
        if change.is_some_and(|change| change.kind() == Kind::Null) {
            return;
        }
        out.extend((out.len() > first).then_some(b','));
        out.extend(name.iter().chain(b":"));
        match change {
            Some(change) => merge(old, change, out),
            None => out.extend_from_slice(old.map_or(&[], |old| old.text)),
        }
    };
    let mut changes: BTreeMap<_, _> = patch.children().map(|member| (member.quoted_name, member)).collect();
    for old in target.filter(|target| target.kind() == Kind::Object).into_iter().flat_map(Node::children) {
        push_member(old.quoted_name, Some(old), changes.remove(old.quoted_name));
    }
    for new in patch.children().filter(|member| changes.contains_key(member.quoted_name)) {
        push_member(new.quoted_name, None, Some(new));
    }
    out.push(b'}');
}
