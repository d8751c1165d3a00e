//! Answers a search: sorts the matches, selects a page, and reads its content.
//!
//! Documents that are equal in the order are sorted by their keys. So every member gives the same pages.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use ringmaster_json::{Kind, Node};
use roaring::RoaringBitmap;

use super::Index;
use super::matching::{DOCUMENT_COST, Evaluation, Matches};
use crate::content::{Content, Source};
use crate::request::{Direction, Request, Returned, SortBy};
use crate::schema::{FieldKind, Flag};
use crate::vectors::Wanted;
use crate::{Budget, DocId, Error, ordered};

/// If at least 1/N of all documents match, passing all keys in their order is quicker than sorting the matches.
const DENSE_DIVISOR: u64 = 8;
/// The memory of a hit or a field beside its bytes.
const ITEM_BYTES: usize = 64;

type NamedValues = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Debug, Default, PartialEq)]
pub struct Results {
    /// How many documents match, on all pages.
    pub total: usize,
    pub hits: Vec<Hit>,
    /// A write during the search has taken a document off the page.
    pub has_lost_hit: bool,
}

#[derive(Debug, PartialEq)]
pub struct Hit {
    pub key: Vec<u8>,
    pub score: f64,
    pub fields: NamedValues,
}

struct Ranked<'a> {
    id: DocId,
    key: &'a [u8],
    /// `None` comes last in both directions.
    sort_key: Option<SortKey<'a>>,
    score: f64,
    distance: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SortKey<'a> {
    Number(u64),
    Text(Cow<'a, [u8]>),
}

impl Index {
    /// The results, and the values by which they are sorted, may take `bytes_max` bytes.
    pub fn search(
        &self,
        request: &Request,
        source: &mut dyn Source,
        budget: &mut Budget,
        bytes_max: usize,
    ) -> Result<Results, Error> {
        let mut evaluation = Evaluation { index: self, source, budget, distances: BTreeMap::new() };
        let only =
            request.only_keys.as_ref().map(|keys| keys.iter().filter_map(|key| self.ids.get(&key[..])).collect());
        let mut matches = evaluation.matches(&request.filter, only.as_ref().unwrap_or(&self.all))?;
        if let Some(knn) = &request.knn {
            let wanted = Wanted::Nearest { count: knn.count, ef_runtime: knn.ef_runtime };
            let found = evaluation.nearest((knn.field, &knn.vector), wanted, &matches.documents)?;
            matches.documents = found.keys().collect();
            evaluation.distances.insert(knn.name.clone(), found);
        }
        let mut results = Results { total: matches.documents.len() as usize, ..Results::default() };
        let mut room = Room(bytes_max);
        for Ranked { id, key, score, .. } in evaluation.page(request, &matches, &mut room)? {
            room.take(key)?;
            match evaluation.fields(request, (id, key), &mut room)? {
                Some(fields) => results.hits.push(Hit { key: key.to_vec(), score, fields }),
                None => {
                    results.total -= 1;
                    results.has_lost_hit = true;
                }
            }
        }
        Ok(results)
    }
}

/// How much more memory a search may take.
struct Room(usize);

impl Room {
    fn take(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let refusal = || Error::Refused("the results need more memory than is free: lower LIMIT, or use RETURN".into());
        self.0 = self.0.checked_sub(bytes.len() + ITEM_BYTES).ok_or_else(refusal)?;
        Ok(())
    }
}

impl<'a> Evaluation<'a, '_> {
    fn page(&mut self, request: &Request, matches: &Matches<'_>, room: &mut Room) -> Result<Vec<Ranked<'a>>, Error> {
        let index = self.index;
        let end = request.offset + request.limit;
        let is_by_key = request.sort.is_none() && request.knn.is_none() && !matches.has_scores();
        let mut ranked = Vec::new();
        if request.limit == 0 {
            return Ok(ranked);
        }
        if is_by_key && matches.documents.len() >= index.all.len() / DENSE_DIVISOR {
            for (key, id) in &index.ids {
                self.budget.spend(DOCUMENT_COST / 2)?;
                let unranked = Ranked { id: *id, key, sort_key: None, score: 0.0, distance: 0 };
                ranked.extend(matches.documents.contains(*id).then_some(unranked));
                if ranked.len() == end {
                    break;
                }
            }
        } else {
            ranked = self.first_ranked(request, matches, room)?;
        }
        ranked.drain(..request.offset.min(ranked.len()));
        Ok(ranked)
    }

    /// The matches up to the end of the page, in their order.
    fn first_ranked(
        &mut self,
        request: &Request,
        matches: &Matches<'_>,
        room: &mut Room,
    ) -> Result<Vec<Ranked<'a>>, Error> {
        let index = self.index;
        let end = request.offset + request.limit;
        let order =
            |a: &Ranked<'_>, b: &Ranked<'_>| a.compare(b, request.sort.as_ref().map(|(_, direction)| *direction));
        let mut ranked = Vec::new();
        self.budget.spend(2 * DOCUMENT_COST * matches.documents.len() as usize)?;
        for (id, document) in matches.documents.iter().filter_map(|id| Some((id, index.document(id)?))) {
            let needs_score = request.sort.is_none() || request.has_scores;
            let score = if needs_score { matches.score(index, id, self.budget)? * index.schema.score } else { 0.0 };
            let sort_key = match &request.sort {
                Some((by, _)) => self.sort_key(by, (id, &document.key), room)?,
                None => None,
            };
            let distance = request.knn.as_ref().and_then(|knn| self.distance(&knn.name, id)).map_or(0, ordered);
            ranked.push(Ranked { id, key: &document.key, sort_key, score, distance });
            if ranked.len() == 2 * end {
                ranked.select_nth_unstable_by(end, order);
                room.0 += ranked.drain(end..).map(|dropped| dropped.own_bytes()).sum::<usize>();
            }
        }
        ranked.sort_unstable_by(order);
        ranked.truncate(end);
        Ok(ranked)
    }

    fn distance(&self, name: &[u8], id: DocId) -> Option<f64> {
        self.distances.get(name)?.get(&id).copied()
    }

    fn sort_key(
        &mut self,
        by: &SortBy,
        (id, key): (DocId, &[u8]),
        room: &mut Room,
    ) -> Result<Option<SortKey<'a>>, Error> {
        let index = self.index;
        let number = match by {
            SortBy::Distance(name) => return Ok(self.distance(name, id).map(ordered).map(SortKey::Number)),
            SortBy::Field(number) => *number,
        };
        let (Some(field), Some(cell)) = (index.schema.fields.get(number), index.cell(id, number)) else {
            return Ok(None);
        };
        if matches!(field.kind, FieldKind::Numeric) {
            return Ok(cell.numbers().first().copied().map(SortKey::Number));
        }
        if field.has(Flag::Sortable) {
            return Ok(cell.sort_key.as_deref().map(|text| SortKey::Text(text.into())));
        }
        let loaded = self.source.load(key, Some(&[field.identifier.as_bytes()]), self.budget)?;
        let text = loaded.and_then(|loaded| Some(loaded.content.strings(field).ok()??.first()?.to_vec()));
        text.map(|text| room.take(&text).map(|()| SortKey::Text(text.into()))).transpose()
    }

    /// The names and values to return of a document. `None` if it has changed meanwhile, and no longer matches.
    fn fields(
        &mut self,
        request: &Request,
        (id, key): (DocId, &[u8]),
        room: &mut Room,
    ) -> Result<Option<NamedValues>, Error> {
        let is_stored = |returned: &&Returned| !self.distances.contains_key(&returned.identifier);
        let stored: Option<Vec<&[u8]>> =
            request.returned.as_ref().map(|all| all.iter().filter(is_stored).map(|it| &it.identifier[..]).collect());
        let content = match stored.as_deref() {
            Some([]) => Some(Content::Hash(Vec::new())),
            wanted => self.load_if_matching(request, key, wanted)?,
        };
        let Some(content) = content else { return Ok(None) };
        let mut fields = Vec::new();
        let mut push = |name: &[u8], value: Vec<u8>| {
            room.take(name).and_then(|()| room.take(&value))?;
            fields.push((name.to_vec(), value));
            Ok::<(), Error>(())
        };
        let distance = |name: &[u8]| self.distance(name, id).map(|distance| distance.to_string().into_bytes());
        match (&request.returned, content) {
            (Some(all), content) => {
                for Returned { name, identifier, path } in all {
                    let of_hash = || content.hash_field(identifier).map(<[u8]>::to_vec);
                    let of_json = json_value(&content.select(path.as_ref())?, request.returns_arrays);
                    distance(identifier).or_else(of_hash).or(of_json).map_or(Ok(()), |value| push(name, value))?;
                }
            }
            (None, content) => {
                for name in self.distances.keys() {
                    distance(name).map_or(Ok(()), |value| push(name, value))?;
                }
                match content {
                    Content::Hash(all) => all.into_iter().try_for_each(|(name, value)| push(&name, value))?,
                    Content::Json(text) if request.returns_arrays => push(b"$", [b"[", &text[..], b"]"].concat())?,
                    Content::Json(text) => push(b"$", text.to_vec())?,
                }
            }
        }
        self.budget.spend(fields.iter().map(|(_, value)| DOCUMENT_COST + value.len() / 4).sum())?;
        Ok(Some(fields))
    }

    /// Reads a document. If a client has written it since the search began, checks that it still matches.
    fn load_if_matching(
        &mut self,
        request: &Request,
        key: &[u8],
        wanted: Option<&[&[u8]]>,
    ) -> Result<Option<Content>, Error> {
        let Self { index, source, budget, .. } = self;
        match source.load(key, wanted, budget)? {
            Some(loaded) if loaded.is_changed => {}
            loaded => return Ok(loaded.map(|loaded| loaded.content)),
        }
        let Some(whole) = source.load(key, None, budget)? else { return Ok(None) };
        let mut alone = Index::new(Arc::clone(&index.schema));
        let documents = match alone.insert(key, &whole.content, None) {
            Ok(()) => {
                let mut check = Evaluation { index: &alone, source: *source, budget, distances: BTreeMap::new() };
                check.matches(&request.filter, &alone.all)?.documents
            }
            Err(_) => RoaringBitmap::new(),
        };
        Ok((!documents.is_empty()).then_some(whole.content))
    }
}

impl Ranked<'_> {
    fn compare(&self, other: &Ranked<'_>, direction: Option<Direction>) -> Ordering {
        let first = match (direction, &self.sort_key, &other.sort_key) {
            (None, ..) => other.score.total_cmp(&self.score),
            (Some(Direction::Ascending), Some(ours), Some(theirs)) => ours.cmp(theirs),
            (Some(Direction::Descending), Some(ours), Some(theirs)) => theirs.cmp(ours),
            (Some(_), ours, theirs) => ours.is_none().cmp(&theirs.is_none()),
        };
        first.then(self.distance.cmp(&other.distance)).then_with(|| self.key.cmp(other.key))
    }

    /// What its sort key has taken of the search's memory.
    fn own_bytes(&self) -> usize {
        if let Some(SortKey::Text(Cow::Owned(text))) = &self.sort_key { text.len() + ITEM_BYTES } else { 0 }
    }
}

/// The reply for the values that a path has selected.
fn json_value(nodes: &[Node<'_>], is_array: bool) -> Option<Vec<u8>> {
    let first = nodes.first()?;
    match first.kind() {
        _ if is_array => {
            Some([b"[", &nodes.iter().map(|node| node.text).collect::<Vec<_>>().join(&b',')[..], b"]"].concat())
        }
        Kind::Null => None,
        Kind::Boolean => Some(vec![if first.text == b"true" { b'1' } else { b'0' }]),
        Kind::String => first.as_string().map(Cow::into_owned),
        Kind::Integer | Kind::Number | Kind::Array | Kind::Object => Some(first.text.to_vec()),
    }
}
