//! Follows the segments of a path through a document, within a budget.
//!
//! The evaluator of `jsonpath-rust` needs a tree, and has no limit: `$..*..*..*` would exhaust the memory.

use std::collections::BTreeMap;

use jsonpath_rust::parser::model::{Segment, Selector};
use regex::bytes::Regex;

use crate::{Error, Kind, Node, quoted};

/// The cost of visiting a value, beyond its bytes.
pub(super) const VISIT_COST: usize = 16;
/// Any path may visit this many values.
const VISITS_MIN: usize = 1 << 18;

/// How much more work the paths of one request may do in a document. Reading a byte costs 1.
#[derive(Debug)]
pub struct Budget(usize);

impl Budget {
    /// Enough for a few passes over each level of the document. A long document is allowed fewer.
    #[must_use]
    pub fn for_document(document: &[u8]) -> Self {
        let len = document.len();
        Self(VISITS_MIN * VISIT_COST + (128 * len).min((1 << 30) + 16 * len))
    }

    pub(super) fn spend(&mut self, cost: usize) -> Result<(), Error> {
        self.0 = self.0.checked_sub(cost).ok_or(Error::TooCostly)?;
        Ok(())
    }
}

pub(super) struct Selection<'a, 'b> {
    pub(super) root: Node<'a>,
    pub(super) budget: &'b mut Budget,
    /// The regular expressions of filters, compiled once. An invalid one matches nothing.
    pub(super) regexes: BTreeMap<String, Option<Regex>>,
}

impl<'a, 'b> Selection<'a, 'b> {
    pub(super) fn new(root: Node<'a>, budget: &'b mut Budget) -> Self {
        Self { root, budget, regexes: BTreeMap::new() }
    }

    pub(super) fn follow(&mut self, from: Node<'a>, segments: &[Segment]) -> Result<Vec<Node<'a>>, Error> {
        let mut nodes = vec![from];
        for segment in segments {
            self.budget.spend(VISIT_COST)?;
            for node in std::mem::take(&mut nodes) {
                self.step(node, segment, &mut nodes)?;
            }
        }
        self.budget.spend(nodes.iter().map(|node| node.text.len()).sum())?;
        Ok(nodes)
    }

    fn step(&mut self, node: Node<'a>, segment: &Segment, found: &mut Vec<Node<'a>>) -> Result<(), Error> {
        match segment {
            Segment::Selector(selector) => self.select(node, selector, found),
            Segment::Selectors(selectors) => selectors.iter().try_for_each(|one| self.select(node, one, found)),
            Segment::Descendant(inner) => {
                self.step(node, inner, found)?;
                let mut parents = node.children().filter(|child| matches!(child.text.first(), Some(b'[' | b'{')));
                parents.try_for_each(|child| self.step(child, segment, found))
            }
        }
    }

    fn select(&mut self, node: Node<'a>, selector: &Selector, found: &mut Vec<Node<'a>>) -> Result<(), Error> {
        self.budget.spend(VISIT_COST + node.text.len())?;
        let before = found.len();
        match selector {
            Selector::Name(name) => {
                self.budget.spend(name.len())?;
                found.extend(node.member(&quoted(name)));
            }
            Selector::Index(index) => found.extend(node.element(*index)),
            Selector::Wildcard => found.extend(node.children()),
            Selector::Slice(start, end, step) if node.kind() == Kind::Array => {
                push_slice(node, (*start, *end), step.unwrap_or(1), found);
            }
            Selector::Slice(..) => {}
            Selector::Filter(filter) => {
                for child in node.children() {
                    found.extend(self.holds(filter, child)?.then_some(child));
                }
            }
        }
        // More values than the document has can only be repetitions.
        if found.len() > VISITS_MIN + self.root.text.len() / 2 {
            return Err(Error::TooCostly);
        }
        self.budget.spend((found.len() - before) * VISIT_COST)
    }
}

/// Selects a slice of an array, by section 2.3.4 of RFC 9535.
fn push_slice<'a>(array: Node<'a>, (start, end): (Option<i64>, Option<i64>), step: i64, found: &mut Vec<Node<'a>>) {
    let len = array.children().count() as i64;
    let absolute = |index: i64| if index < 0 { index + len } else { index };
    let (first, range) = match (start.map(absolute), end.map(absolute)) {
        _ if step == 0 => return,
        (start, end) if step > 0 => {
            let first = start.unwrap_or(0).max(0);
            (first, first..end.unwrap_or(len))
        }
        (start, end) => {
            let first = start.unwrap_or(len).min(len - 1);
            (first, end.unwrap_or(-1) + 1..first + 1)
        }
    };
    let before = found.len();
    let selected = (0..).zip(array.children()).filter(|(at, _)| range.contains(at) && (at - first) % step == 0);
    found.extend(selected.map(|(_, element)| element));
    if step < 0 {
        found.split_at_mut(before).1.reverse();
    }
}
