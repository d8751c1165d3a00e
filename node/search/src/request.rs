//! The arguments of `FT.SEARCH`.

use std::collections::BTreeMap;

use ringmaster_json::Path;

use crate::Error;
use crate::arguments::{Arguments, bad, shown};
use crate::query::{self, Context, Knn, Query};
use crate::schema::{FieldKind, Schema, check_language};

/// The most results that a search may skip and return, as in Redis.
pub(crate) const RESULTS_MAX: usize = 1_000_000;
const RETURNED_FIELDS_MAX: usize = 4_096;

/// A search, for the schema with which it was parsed.
#[derive(Debug)]
pub struct Request {
    pub(crate) filter: Query,
    pub(crate) knn: Option<Knn>,
    /// `None` returns the whole of each document.
    pub(crate) returned: Option<Vec<Returned>>,
    pub(crate) sort: Option<(SortBy, Direction)>,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
    pub(crate) only_keys: Option<Vec<Vec<u8>>>,
    /// From dialect 3 on, a JSON path returns an array of all that it selects.
    pub(crate) returns_arrays: bool,
    pub has_scores: bool,
}

#[derive(Debug)]
pub(crate) struct Returned {
    pub(crate) name: Vec<u8>,
    /// A field of a hash, a JSON path, or the name of a distance.
    pub(crate) identifier: Vec<u8>,
    pub(crate) path: Option<Path>,
}

#[derive(Debug)]
pub(crate) enum SortBy {
    Field(usize),
    Distance(Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

impl Request {
    /// Parses the arguments after the name of the index.
    pub fn parse(schema: &Schema, args: &[&[u8]]) -> Result<Self, Error> {
        let args = &mut Arguments(args);
        let text = args.value("the query")?;
        let mut context = Context { schema, params: BTreeMap::new(), dialect: 1, is_verbatim: false, fields: None };
        let mut request = Self {
            filter: Query::Everything,
            knn: None,
            returned: None,
            sort: None,
            offset: 0,
            limit: 10,
            only_keys: None,
            returns_arrays: false,
            has_scores: false,
        };
        let mut has_content = true;
        let mut sort = None;
        while let Some(option) = args.keyword() {
            let option = option.as_str();
            match option {
                "NOCONTENT" => has_content = false,
                "VERBATIM" => context.is_verbatim = true,
                "WITHSCORES" => request.has_scores = true,
                "RETURN" => request.returned = Some(parse_returned(schema, args.list(option)?)?),
                "INKEYS" => request.only_keys = Some(args.list(option)?.iter().map(|key| key.to_vec()).collect()),
                "INFIELDS" => context.fields = Some(args.list(option)?),
                "LIMIT" => (request.offset, request.limit) = (args.number(option)?, args.number(option)?),
                "SORTBY" => sort = Some((args.value(option)?, parse_direction(args))),
                "PARAMS" => match args.list(option)?.as_chunks() {
                    (pairs, []) => context.params.extend(pairs.iter().map(|[name, value]| (*name, *value))),
                    _ => return Err(bad(option, "names and values must come in pairs")),
                },
                "DIALECT" => context.dialect = args.number(option)?,
                "LANGUAGE" => check_language(args)?,
                "SCORER" => match args.choice(option)?.as_str() {
                    "BM25STD" => {}
                    other => return Err(Error::unsupported(format_args!("the scorer {other}"))),
                },
                // Results are always complete, and counted.
                "TIMEOUT" => drop(args.number::<u64>(option)?),
                "WITHCOUNT" | "WITHOUTCOUNT" => {}
                _ => return Err(Error::unsupported(format_args!("the option {option} of FT.SEARCH"))),
            }
        }
        if !(1..=4).contains(&context.dialect) {
            return Err(bad("DIALECT", "it must be 1, 2, 3 or 4"));
        }
        if request.offset.saturating_add(request.limit) > RESULTS_MAX {
            return Err(Error::Refused(format!("LIMIT exceeds maximum of {RESULTS_MAX}")));
        }
        (request.filter, request.knn) = query::parse(text, &context)?;
        request.returns_arrays = context.dialect >= 3;
        if !has_content {
            request.returned = Some(Vec::new());
        }
        if let Some((name, direction)) = sort {
            request.sort = Some((request.sort_by(schema, name)?, direction));
        }
        Ok(request)
    }

    /// Whether the reply has more than the keys and their scores.
    #[must_use]
    pub fn has_content(&self) -> bool {
        self.returned.as_ref().is_none_or(|fields| !fields.is_empty())
    }

    fn sort_by(&self, schema: &Schema, name: &[u8]) -> Result<SortBy, Error> {
        let name = name.strip_prefix(b"@").unwrap_or(name);
        if self.knn.as_ref().is_some_and(|knn| knn.name == name) || self.filter.yields(name) {
            return Ok(SortBy::Distance(name.to_vec()));
        }
        let field = schema.field(name).filter(|(_, field)| !matches!(field.kind, FieldKind::Vector(_)));
        let unknown = || Error::Refused(format!("Property `{}` not loaded nor in schema", shown(name)));
        field.map(|(number, _)| SortBy::Field(number)).ok_or_else(unknown)
    }
}

fn parse_direction(args: &mut Arguments<'_, '_>) -> Direction {
    if !args.take("ASC") && args.take("DESC") { Direction::Descending } else { Direction::Ascending }
}

fn parse_returned(schema: &Schema, list: &[&[u8]]) -> Result<Vec<Returned>, Error> {
    let args = &mut Arguments(list);
    let mut returned: Vec<Returned> = Vec::new();
    if list.len() > RETURNED_FIELDS_MAX {
        return Err(bad("RETURN", &format!("it takes at most {RETURNED_FIELDS_MAX} arguments")));
    }
    while !args.0.is_empty() {
        let given = args.value("RETURN")?;
        let name = if args.take("AS") { args.value("AS")? } else { given };
        let (identifier, path) = match schema.field(given) {
            Some((_, field)) => (field.identifier.as_bytes(), field.path.clone()),
            None => (given, (schema.is_json && given.starts_with(b"$")).then(|| Path::parse(given)).transpose()?),
        };
        if returned.iter().all(|earlier| earlier.name != name) {
            returned.push(Returned { name: name.to_vec(), identifier: identifier.to_vec(), path });
        }
    }
    Ok(returned)
}
