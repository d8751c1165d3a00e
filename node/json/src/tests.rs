use jsonpath_rust::JsonPath;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn normalized(text: &str) -> Result<String, Error> {
    normalize(text.as_bytes()).map(|it| String::from_utf8(it.text).unwrap())
}

fn select<'a>(document: &'a [u8], path: &str) -> Result<Vec<Node<'a>>, Error> {
    Path::parse(path.as_bytes())?.select(document, &mut Budget::for_document(document))
}

fn selected(document: &str, path: &str) -> String {
    let nodes = select(document.as_bytes(), path).unwrap();
    nodes.iter().map(|node| str::from_utf8(node.text).unwrap()).collect::<Vec<_>>().join(" ")
}

#[test]
fn a_document_keeps_the_order_of_members_and_the_spelling_of_numbers() {
    let text = " { \"z\" : [ 1.50 , 1E+2, -0 ,12345678901234567890123 ],\r\n\t\"a\": \"x \\u00e9\\/\\n\" } ";
    assert_eq!(normalized(text).unwrap(), r#"{"z":[1.50,1E+2,-0,12345678901234567890123],"a":"x é/\n"}"#);
}

#[test]
fn the_last_value_of_a_repeated_name_takes_the_first_place() {
    assert_eq!(normalized(r#"[{"a":1,"b":{"c":1,"c":2},"\u0061":[3]},0]"#).unwrap(), r#"[{"a":[3],"b":{"c":2}},0]"#);
}

#[test]
fn invalid_text_is_refused() {
    for text in ["", "{", "[1,]", "01", "NaN", "'a'", "1 2", r#""\ud800""#, "1e999", "\u{feff}1"] {
        assert!(matches!(normalized(text), Err(Error::Json(_))), "{text}");
    }
    assert!(normalize(b"\"\xff\"").is_err());
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    assert_eq!(normalize(nested(DEPTH_MAX).as_bytes()).unwrap().depth, DEPTH_MAX);
    for depth in [DEPTH_MAX + 1, 100_000] {
        assert_eq!(normalized(&nested(depth)), Err(Error::TooDeep));
    }
}

#[test]
fn paths_may_be_as_loose_as_in_redis() {
    let document = r#"{"a-b":[{"n":"Foo"},{"n":"=~"}],"c:d":1,"$e":2,"7":3,"p":"^F"}"#;
    for (path, found) in [
        ("$.c:d", "1"),
        ("c:d", "1"),
        ("$e", "2"),
        ("$.7", "3"),
        ("['7']", "3"),
        (".a-b.[0].n", r#""Foo""#),
        (r#"$.a-b[?(@.n =~ "(?i)foo")].n"#, r#""Foo""#),
        ("$.a-b[?(@['n']=~$.p)].n", r#""Foo""#),
        (r#"$.a-b[?(@.n == "=~")].n"#, r#""=~""#),
    ] {
        assert_eq!(selected(document, path), found, "{path}");
    }
    for path in ["$.", "$..", "$[", "$[1]a", "$[?(@.a =)]", "a..", "$[)"] {
        assert!(matches!(Path::parse(path.as_bytes()), Err(Error::Path(_))), "{path}");
    }
}

#[test]
fn exploding_paths_are_refused() {
    let document = "[".repeat(100) + &"]".repeat(100);
    let unions = format!("${}", "[0,0,0,0]".repeat(40));
    for path in ["$..*..*..*..*..*..*", "$..[?$..[?$..[?$..[?$..*]]]]", &unions] {
        assert_eq!(select(document.as_bytes(), path).err(), Some(Error::TooCostly), "{path}");
    }
    let calls = format!("$[?{}@{}]", "length(".repeat(12), ")".repeat(12));
    assert!(matches!(Path::parse(calls.as_bytes()), Err(Error::Path(_))));
    let in_calls = |indexes| format!("$[?length(length(length(@[{}1]))) == 1]", "1,".repeat(indexes));
    let is_too_long =
        |path: String| Path::parse(path.as_bytes()).is_err_and(|it| it.to_string().contains("its length"));
    assert_eq!([0, 30_000].map(in_calls).map(is_too_long), [false, true]);
}

#[test]
fn a_layout_writes_the_whole_of_the_deepest_document() {
    let text = "[".repeat(DEPTH_MAX + 2) + "1" + &"]".repeat(DEPTH_MAX + 2);
    let mut out = Vec::new();
    Layout { newline: b"\n", ..Layout::default() }.write(Node::root(text.as_bytes()), &mut out, usize::MAX).unwrap();
    assert_eq!(String::from_utf8(out).unwrap().replace('\n', ""), text);
}

fn value() -> impl Strategy<Value = Value> {
    let leaves = [json!(null), json!(true), json!(1), json!(2), json!(1.5), json!("a"), json!("],\"{\\"), json!("é")];
    prop::sample::select(leaves.to_vec()).prop_recursive(4, 40, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
            prop::collection::vec(("[abc]", inner), 0..4).prop_map(Value::from_iter),
        ]
    })
}

fn path() -> impl Strategy<Value = String> {
    let segments = ".a .b ..a .* ..* [0] [-1] [1:] [:-1] [::2] [::-1] [3:0:-2] [?@.a] [?!@.b] [?@>1] [?@.a==@.b] \
        [?@.a!=1&&@.b<='a'] [?length(@)==2||@==null] [?count(@.*)>1] [?search(@,'a')] [?@==$.a]";
    let segments: Vec<_> = segments.split_whitespace().collect();
    prop::collection::vec(prop::sample::select(segments), 1..4).prop_map(|segments| format!("${}", segments.concat()))
}

fn parsed(text: &[u8]) -> Value {
    serde_json::from_slice(text).unwrap()
}

fn spliced(document: &[u8], edits: Edits<'_>) -> Value {
    let mut document = document.to_vec();
    edits.into_splice().into_iter().for_each(|Splice { range, text }| drop(document.splice(range, text)));
    parsed(&document)
}

fn without_marked(value: &mut Value) {
    match value {
        Value::Array(elements) => {
            elements.retain(|element| *element != "marked");
            elements.iter_mut().for_each(without_marked);
        }
        Value::Object(members) => {
            members.retain(|_, member| *member != "marked");
            members.values_mut().for_each(without_marked);
        }
        _ => {}
    }
}

/// The pseudocode of RFC 7396.
fn patched(target: Option<&Value>, patch: &Value) -> Value {
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut members = target.and_then(Value::as_object).cloned().unwrap_or_default();
    for (name, change) in changes {
        let old = members.remove(name);
        members.extend((!change.is_null()).then(|| (name.clone(), patched(old.as_ref(), change))));
    }
    members.into()
}

proptest! {
    #[test]
    fn normalizing_undoes_a_layout(value in value()) {
        let text = serde_json::to_vec(&value).unwrap();
        let mut pretty = Vec::new();
        Layout { indent: b"  ", newline: b"\n", space: b" " }.write(Node::root(&text), &mut pretty, usize::MAX).unwrap();
        prop_assert_eq!(&pretty, &serde_json::to_vec_pretty(&value).unwrap());
        prop_assert_eq!(normalize(&pretty).unwrap().text, text);
    }

    #[test]
    fn a_path_selects_what_the_library_selects_in_a_tree(value in value(), path in path()) {
        let text = serde_json::to_vec(&value).unwrap();
        let ours: Vec<Value> = select(&text, &path).unwrap().iter().map(|node| parsed(&text[node.range()])).collect();
        prop_assert_eq!(ours.iter().collect::<Vec<_>>(), value.query(&path).unwrap());
    }

    #[test]
    fn removing_values_leaves_all_others(value in value(), path in path()) {
        let text = serde_json::to_vec(&value).unwrap();
        let nodes = select(&text, &path).unwrap();
        let mut marks = Edits::new(&text, usize::MAX);
        nodes.iter().for_each(|node| marks.replace(node.range(), &[b"\"marked\""]).unwrap());
        let mut expected = spliced(&text, marks);
        let count = expected.to_string().matches("marked").count();
        without_marked(&mut expected);
        let mut removals = Edits::new(&text, 0);
        prop_assert_eq!(removals.remove(nodes), count);
        prop_assert_eq!(spliced(&text, removals), expected);
    }

    #[test]
    fn a_merge_follows_the_rfc(target in value(), patch in value()) {
        let texts = [&target, &patch].map(|value| serde_json::to_vec(value).unwrap());
        let mut edits = Edits::new(&texts[0], usize::MAX);
        edits.merge(Node::root(&texts[0]), Node::root(&texts[1])).unwrap();
        prop_assert_eq!(spliced(&texts[0], edits), patched(Some(&target), &patch));
    }

    #[test]
    fn bytes_that_are_no_document_cause_no_panic(text in r#"[\[\]{}",:\\1a]{0,24}"#, path in path()) {
        let nodes = select(text.as_bytes(), &path).unwrap_or_default();
        prop_assert!(nodes.iter().all(|node| text.as_bytes().get(node.range()) == Some(node.text)));
        Edits::new(text.as_bytes(), 0).remove(nodes);
    }
}
