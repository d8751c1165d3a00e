//! Writes a document with white space.

use crate::{Error, Kind, Node};

/// The options of `JSON.GET`: what stands for each level of nesting, at the end of a line, and after a colon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Layout<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    pub space: &'a [u8],
}

impl Layout<'_> {
    /// Appends a value to `out`, which may grow to about `bytes_max` bytes.
    pub fn write(&self, node: Node<'_>, out: &mut Vec<u8>, bytes_max: usize) -> Result<(), Error> {
        let (Kind::Array | Kind::Object, [open, _, .., close]) = (node.kind(), node.text) else {
            out.extend_from_slice(node.text);
            return Ok(());
        };
        let mut separator = *open;
        for child in node.children() {
            out.push(std::mem::replace(&mut separator, b','));
            self.begin_line(child.depth, out, bytes_max)?;
            if !child.quoted_name.is_empty() {
                out.extend(child.quoted_name.iter().chain(b":").chain(self.space));
            }
            self.write(child, out, bytes_max)?;
        }
        if separator == *open {
            // The reply has put the document into an array, so this value lies below the deepest level.
            out.extend_from_slice(node.text);
            return Ok(());
        }
        self.begin_line(node.depth, out, bytes_max)?;
        out.push(*close);
        Ok(())
    }

    fn begin_line(&self, depth: usize, out: &mut Vec<u8>, bytes_max: usize) -> Result<(), Error> {
        if out.len() + self.newline.len() + self.indent.len() * depth > bytes_max {
            return Err(Error::TooLarge);
        }
        out.extend_from_slice(self.newline);
        (0..depth).for_each(|_| out.extend_from_slice(self.indent));
        Ok(())
    }
}
