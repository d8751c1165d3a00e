//! The definition of an index: which keys it covers, and their fields.
//!
//! Members store the arguments of `FT.CREATE`, so whatever this file accepts once, it must accept in every later release.

use std::collections::BTreeSet;

use ringmaster_json::Path;

use crate::Error;
use crate::arguments::{Arguments, bad};
use crate::vectors::VectorOptions;
use crate::words::{STOP_WORDS, folded};

/// As in Redis.
const FIELDS_MAX: usize = 1_024;
/// Every write compares its key with the prefixes of all indexes.
const PREFIXES_MAX: usize = 64;

#[derive(Debug)]
pub struct Schema {
    pub is_json: bool,
    /// There is at least one. The empty prefix covers all keys.
    pub prefixes: Vec<Vec<u8>>,
    /// Multiplies the score of each document.
    pub score: f64,
    /// `None` stands for Redis's English list.
    pub stop_words: Option<BTreeSet<Vec<u8>>>,
    pub fields: Vec<Field>,
}

#[derive(Debug)]
pub struct Field {
    /// A field of a hash, or a JSON path.
    pub identifier: String,
    /// What queries call the field.
    pub name: String,
    pub kind: FieldKind,
    pub flags: BTreeSet<Flag>,
    pub(crate) path: Option<Path>,
}

#[derive(Debug)]
pub enum FieldKind {
    Text { weight: f64 },
    Tag { separator: Option<u8> },
    Numeric,
    Vector(VectorOptions),
}

/// In the order in which `FT.INFO` lists them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flag {
    CaseSensitive,
    Sortable,
    /// Sorting keeps the case.
    Unf,
    NoStem,
    NoIndex,
    /// It has no effect: a search for a suffix always reads all terms.
    WithSuffixTrie,
    IndexEmpty,
    IndexMissing,
}

impl Flag {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::CaseSensitive => "CASESENSITIVE",
            Self::Sortable => "SORTABLE",
            Self::Unf => "UNF",
            Self::NoStem => "NOSTEM",
            Self::NoIndex => "NOINDEX",
            Self::WithSuffixTrie => "WITHSUFFIXTRIE",
            Self::IndexEmpty => "INDEXEMPTY",
            Self::IndexMissing => "INDEXMISSING",
        }
    }
}

impl Schema {
    /// Parses the arguments of `FT.CREATE` after the name of the index.
    pub fn parse(args: &[&[u8]]) -> Result<Self, Error> {
        let args = &mut Arguments(args);
        let mut schema =
            Self { is_json: false, prefixes: Vec::new(), score: 1.0, stop_words: None, fields: Vec::new() };
        loop {
            let option = args.keyword().ok_or_else(|| Error::Refused("No schema found".into()))?;
            match option.as_str() {
                "SCHEMA" => break,
                "ON" if args.take("HASH") => schema.is_json = false,
                "ON" if args.take("JSON") => schema.is_json = true,
                "ON" => return Err(bad("ON", "it must be HASH or JSON")),
                "PREFIX" => schema.prefixes = args.list("PREFIX")?.iter().map(|prefix| prefix.to_vec()).collect(),
                "SCORE" => schema.score = args.weight("SCORE")?,
                "STOPWORDS" => schema.stop_words = Some(args.list("STOPWORDS")?.iter().map(|it| folded(it)).collect()),
                "LANGUAGE" => check_language(args)?,
                "MAXTEXTFIELDS" | "NOHL" => {}
                _ => return Err(Error::unsupported(format_args!("the option {option} of FT.CREATE"))),
            }
        }
        if schema.prefixes.len() > PREFIXES_MAX {
            return Err(bad("PREFIX", &format!("an index has at most {PREFIXES_MAX} prefixes")));
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Vec::new());
        }
        while schema.fields.is_empty() || !args.0.is_empty() {
            let field = Field::parse(args, schema.is_json)?;
            if schema.field(field.name.as_bytes()).is_some() {
                return Err(Error::Refused(format!("Duplicate field in schema - {}", field.name)));
            }
            if schema.fields.len() == FIELDS_MAX {
                return Err(bad("SCHEMA", &format!("an index has at most {FIELDS_MAX} fields")));
            }
            schema.fields.push(field);
        }
        Ok(schema)
    }

    /// Whether a key has one of the prefixes.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// The fields of a hash that an index needs.
    #[must_use]
    pub fn identifiers(&self) -> Vec<&[u8]> {
        Vec::from_iter(self.fields.iter().map(|field| field.identifier.as_bytes()).collect::<BTreeSet<_>>())
    }

    /// The field that queries know by this name, and its number.
    pub(crate) fn field(&self, name: &[u8]) -> Option<(usize, &Field)> {
        self.fields.iter().enumerate().find(|(_, field)| field.name.as_bytes() == name)
    }

    pub(crate) fn is_stop_word(&self, word: &[u8]) -> bool {
        match &self.stop_words {
            Some(words) => words.contains(word),
            None => STOP_WORDS.binary_search(&word).is_ok(),
        }
    }
}

impl Field {
    fn parse(args: &mut Arguments<'_, '_>, is_json: bool) -> Result<Self, Error> {
        use Flag::{CaseSensitive, IndexEmpty, IndexMissing, NoIndex, NoStem, Sortable, Unf, WithSuffixTrie};
        let identifier = args.text("SCHEMA")?.to_owned();
        let name = if args.take("AS") { args.text("AS")?.to_owned() } else { identifier.clone() };
        let path = is_json.then(|| Path::parse(identifier.as_bytes())).transpose()?;
        let kind = args.choice(&format!("the field `{name}`"))?;
        let (mut kind, allowed): (_, &[Flag]) = match kind.as_str() {
            "TEXT" => (FieldKind::Text { weight: 1.0 }, &[Sortable, Unf, NoStem, NoIndex, WithSuffixTrie, IndexEmpty]),
            "TAG" => (
                FieldKind::Tag { separator: (!is_json).then_some(b',') },
                &[CaseSensitive, Sortable, Unf, NoIndex, WithSuffixTrie, IndexEmpty],
            ),
            "NUMERIC" => (FieldKind::Numeric, &[Sortable, Unf, NoIndex]),
            "VECTOR" if path.as_ref().is_some_and(|path| !path.is_singular()) => {
                return Err(Error::unsupported("a path to several vectors"));
            }
            "VECTOR" => (FieldKind::Vector(VectorOptions::parse(args)?), &[]),
            other => return Err(Error::unsupported(format_args!("the type {other} of the field `{name}`"))),
        };
        let mut flags = BTreeSet::new();
        loop {
            match &mut kind {
                FieldKind::Text { weight } if args.take("WEIGHT") => *weight = args.weight("WEIGHT")?,
                FieldKind::Text { .. } if args.take("PHONETIC") => return Err(Error::unsupported("PHONETIC")),
                FieldKind::Tag { separator } if args.take("SEPARATOR") => match args.value("SEPARATOR")? {
                    [only] => *separator = Some(*only),
                    _ => return Err(bad("SEPARATOR", "it must be one character")),
                },
                _ => match allowed.iter().chain(&[IndexMissing]).find(|flag| args.take(flag.name())) {
                    Some(flag) => drop(flags.insert(*flag)),
                    None => return Ok(Self { identifier, name, kind, flags, path }),
                },
            }
        }
    }

    pub(crate) fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    pub(crate) fn is_text(&self) -> bool {
        matches!(self.kind, FieldKind::Text { .. })
    }

    /// A tag as the index stores it.
    pub(crate) fn tag(&self, text: &[u8]) -> Vec<u8> {
        if self.has(Flag::CaseSensitive) { text.to_vec() } else { folded(text) }
    }
}

impl FieldKind {
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Vector(_) => "VECTOR",
        }
    }
}

pub(crate) fn check_language(args: &mut Arguments<'_, '_>) -> Result<(), Error> {
    match args.choice("LANGUAGE")?.as_str() {
        "ENGLISH" => Ok(()),
        other => Err(Error::unsupported(format_args!("the language {other}"))),
    }
}
