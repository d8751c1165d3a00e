//! The value of a key, and how a field's values are read from it.

use std::borrow::Cow;
use std::sync::Arc;

use ringmaster_json::{Kind, Node, Path};

use crate::arguments::{parse, shown};
use crate::schema::Field;
use crate::vectors::VectorOptions;
use crate::{Budget, Error};

/// The most words, tags and numbers that an index takes of one document.
pub(crate) const VALUES_MAX: usize = 2_000_000;

#[derive(Clone, Debug)]
pub enum Content {
    /// Names and values: all, or those that were asked for.
    Hash(Vec<(Vec<u8>, Vec<u8>)>),
    Json(Arc<Vec<u8>>),
}

#[derive(Debug)]
pub struct Loaded {
    pub content: Content,
    /// The key was written after the index last read it.
    pub is_changed: bool,
}

/// Reads the keys of an index.
pub trait Source {
    /// `None` if the key is gone, or has another type now. `fields` selects from a hash, and `None` selects all.
    fn load(&mut self, key: &[u8], fields: Option<&[&[u8]]>, budget: &mut Budget) -> Result<Option<Loaded>, Error>;
}

impl Content {
    pub(crate) fn hash_field(&self, name: &[u8]) -> Option<&[u8]> {
        let Self::Hash(fields) = self else { return None };
        fields.iter().find(|(field, _)| field == name).map(|(_, value)| &value[..])
    }

    pub(crate) fn select(&self, path: Option<&Path>) -> Result<Vec<Node<'_>>, Error> {
        let (Self::Json(document), Some(path)) = (self, path) else { return Ok(Vec::new()) };
        Ok(path.select(document, &mut ringmaster_json::Budget::for_document(document))?)
    }

    /// The values of a TEXT or TAG field. `None` if the document lacks the field.
    pub(crate) fn strings(&self, field: &Field) -> Result<Option<Vec<Cow<'_, [u8]>>>, Error> {
        self.values(
            field,
            |text| Some(text.into()),
            |node| node.as_string().or((node.kind() == Kind::Boolean && !field.is_text()).then(|| node.text.into())),
        )
    }

    pub(crate) fn numbers(&self, field: &Field) -> Result<Option<Vec<f64>>, Error> {
        self.values(field, |text| parse(text.trim_ascii_start()).filter(|it: &f64| !it.is_nan()), Node::as_f64)
    }

    pub(crate) fn vector(&self, field: &Field, options: &VectorOptions) -> Result<Option<Vec<f64>>, Error> {
        let vector = match self.select(field.path.as_ref())?.first() {
            Some(array) if array.kind() == Kind::Null => return Ok(None),
            Some(array) => options.checked(array.children().map(Node::as_f64)).filter(|_| array.kind() == Kind::Array),
            None => match self.hash_field(field.identifier.as_bytes()) {
                Some(blob) => options.decode(blob),
                None => return Ok(None),
            },
        };
        vector.map(Some).ok_or_else(|| invalid(field, &format!("{} finite numbers", options.dimensions)))
    }

    /// A hash has one value for a field. In JSON, each element of an array counts, and null does not.
    fn values<'a, T>(
        &'a self,
        field: &Field,
        of_hash: impl Fn(&'a [u8]) -> Option<T>,
        of_json: impl Fn(Node<'a>) -> Option<T>,
    ) -> Result<Option<Vec<T>>, Error> {
        let mut values = Vec::from_iter(self.hash_field(field.identifier.as_bytes()).map(of_hash));
        let nodes = self.select(field.path.as_ref())?;
        if values.is_empty() && nodes.is_empty() {
            return Ok(None);
        }
        for node in nodes {
            let is_array = node.kind() == Kind::Array;
            let elements = node.children().filter(|_| is_array).chain((!is_array).then_some(node));
            values.extend(elements.filter(|element| element.kind() != Kind::Null).map(&of_json).take(VALUES_MAX + 1));
            if values.len() > VALUES_MAX {
                return Err(invalid(field, &format!("at most {VALUES_MAX} values")));
            }
        }
        let values = values.into_iter().collect::<Option<_>>();
        values.map(Some).ok_or_else(|| invalid(field, &format!("a valid value for {}", field.kind.name())))
    }
}

fn invalid(field: &Field, expected: &str) -> Error {
    Error::Refused(format!("the field `{}` does not hold {expected}", shown(field.name.as_bytes())))
}
