//! Runs scripts from a grammar, and checks that those which the analysis accepts use no undeclared key.

use ringmaster_engine::{Keys, ReplyBuf, lookup, script_id};

use crate::{Host, HostReply, Interpreter, Limits, Tick};

const DECLARED: [&[u8]; 2] = [b"one", b"two"];

/// A symbol, its ordinary expansions, and its devious ones. A space in an expansion may become any separator.
type Rule = (&'static str, &'static [&'static str], &'static [&'static str]);

const GRAMMAR: &[Rule] = &[
    ("$SCRIPT", &["local $NAME = KEYS [ 1 ] $BLOCK $CALL", "$BLOCK $CALL", "$BLOCK return $VALUE"], &[]),
    ("$BLOCK", &["$STATEMENT", "$STATEMENT", "$STATEMENT $BLOCK", "$STATEMENT ; $BLOCK"], &[]),
    (
        "$STATEMENT",
        &[
            "$CALL",
            "local $NAME = $KEY",
            "local other = $VALUE",
            "do $BLOCK end",
            "if $VALUE then $BLOCK end",
            "pcall ( function ( ) $BLOCK end )",
            "for i = 1 , # KEYS do $BLOCK end",
        ],
        &[
            "$TARGET = $VALUE",
            "$TARGET , $TARGET = $VALUE , $VALUE",
            "local $NAME = $VALUE",
            "local $NAME , $NAME = $VALUE , $VALUE",
            "for $NAME = 1 , 1 do $BLOCK end",
            "for $NAME , $NAME in pairs { x = 'y' } do $BLOCK end",
            "repeat local $NAME = $VALUE until $CALL",
            "local function g ( $NAME , ... ) $BLOCK end g ( 'x' )",
            "function t : m ( ) $BLOCK end t . m ( 'x' )",
            "function t . m ( $NAME ) $BLOCK end t . m ( 'x' )",
            "table . insert ( $TABLE , 1 , 'x' )",
            "rawset ( $TABLE , 1 , 'x' )",
            "loadstring ( \"redis.call('get','x')\" ) ( )",
            "local other = $LITERAL .. $CALL",
            "-- $LITERAL\r$CALL\n",
            "--[=[ ]] ]=] $CALL --]]\n",
        ],
    ),
    (
        "$TARGET",
        &["$NAME", "KEYS [ 1 ]", "t . x"],
        &["$TABLE [ 1 ]", "f 'a' . x", "f { } . x", "( f ) [[a]] . x", "t : f ( 1 , 2 ) . x", "t [ $VALUE ]"],
    ),
    ("$TABLE", &["KEYS", "t"], &["( KEYS )", "_G . KEYS", "_G [ 'KEYS' ]", "( { KEYS } ) [ 1 ]"]),
    ("$NAME", &["key"], &["self", "arg", "i", "_VERSION", "KEYS", "ARGV", "redis", "server", "other", "type"]),
    (
        "$KEY",
        &["KEYS [ 1 ]", "KEYS [ # KEYS ]", "$NAME"],
        &["$VALUE", "$KEY .. $VALUE", "$KEY and $VALUE", "$KEY : upper ( )", "( $KEY )", "$TABLE [ 1 ]", "# KEYS"],
    ),
    (
        "$VALUE",
        &["'x'", "ARGV [ 1 ]", "$LITERAL", "$KEY"],
        &["$CALL", "{ 'x' , key = 'y' }", "unpack ( ARGV )", "function ( ) return 1 , $KEY , 2 end and 'x'", "..."],
    ),
    (
        "$LITERAL",
        &["1", "'x'", "1e1", "1e-3"],
        &["0x1e", "1.", ".5e+1", "'\\''", "\"\\\\\"", "'--'", "[[']]", "[==[]]\"]==]", "'\\\n'", "'[['"],
    ),
    (
        "$CALL",
        &["$FUNCTION ( 'get' , $KEY )", "$FUNCTION ( 'set' , $KEY , $VALUE )", "$FUNCTION ( $COMMAND , $KEY , $KEY )"],
        &[
            "$FUNCTION ( $COMMAND )",
            "$FUNCTION ( $COMMAND , $VALUE )",
            "$FUNCTION ( $COMMAND , $KEY , $VALUE , $VALUE )",
            "$FUNCTION ( $COMMAND , $VALUE , $KEY , $KEY )",
            "$FUNCTION ( 'sort' , $KEY , $OPTION , $VALUE )",
            "$FUNCTION 'dbsize'",
            "pcall ( $FUNCTION , 'get' , $VALUE )",
        ],
    ),
    ("$OPTION", &["'store'", "'by' , 'x*' , 'limit' , 0"], &[]),
    (
        "$COMMAND",
        &["'rename'", "\"DEL\"", "[[mget]]", "'bitop'", "'mset'", "'blpop'"],
        &[
            "'keys'",
            "'dbsize'",
            "'publish'",
            "'\\103et'",
            "[[\nget]]",
            "'echo' and 'get'",
            "'m' .. 'get'",
            "ARGV [ 2 ]",
        ],
    ),
    (
        "$FUNCTION",
        &["redis . call", "redis . pcall", "server . call"],
        &["redis [ 'call' ]", "( redis ) . call", "( redis . call )", "_G . redis . call", "rawget ( redis , 'call' )"],
    ),
];

/// The variables that every script starts with.
const PROLOGUE: &str = "local t = {} local function f() return t end t.f = f\n";

struct Generator(u64);

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    fn expand(&mut self, text: &str, depth: usize, out: &mut String) {
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            if let Some((symbol, ordinary, devious)) = GRAMMAR.iter().find(|rule| rest.starts_with(rule.0)) {
                let choices = if !devious.is_empty() && self.below(5) == 0 { devious } else { ordinary };
                // The first ordinary expansions contain no cycle.
                let chosen = if depth > 8 { ordinary[0] } else { choices[self.below(choices.len())] };
                self.expand(chosen, depth + 1, out);
                rest = &rest[symbol.len()..];
                continue;
            }
            out.push(first);
            rest = &rest[1..];
        }
    }

    fn script(&mut self) -> String {
        let mut spaced = String::new();
        self.expand("$SCRIPT", 0, &mut spaced);
        let mut script = PROLOGUE.to_owned();
        let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
        for token in spaced.split(' ') {
            let needs_separator = script.ends_with(is_word) && token.starts_with(is_word);
            script += match self.below(40) {
                0 => "--[[ ' ]]",
                1 => "--[ \"\n",
                2 => "\t",
                3..20 if !needs_separator => "",
                _ => " ",
            };
            script += token;
        }
        script
    }
}

/// Counts the commands that use declared keys alone, and those that reach further.
#[derive(Default)]
struct KeyCheck {
    declared: usize,
    undeclared: usize,
}

impl Host for KeyCheck {
    fn call(&mut self, args: &[&[u8]], reply: &mut ReplyBuf) -> HostReply {
        if let Some(spec) = lookup(args[0]).filter(|spec| spec.accepts(args.len()) && spec.accesses_data()) {
            let is_declared = spec.keys != Keys::None
                && spec.key_pattern(args).is_none()
                && spec.keys_of(args).is_ok_and(|mut keys| keys.all(|key| DECLARED.contains(&key)));
            *if is_declared { &mut self.declared } else { &mut self.undeclared } += 1;
        }
        reply.bulk(b"reply");
        HostReply::Replied
    }

    fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &str) {}

    fn tick(&mut self, _: usize) -> Tick {
        Tick::Abort("the script does not end")
    }
}

#[test]
fn accepted_scripts_use_only_their_declared_keys() {
    let limits = Limits { memory_bytes_max: 64 << 20, is_strict: false };
    let interpreter = Interpreter::new(limits).unwrap();
    let mut generator = Generator(1);
    let mut accepted = 0;
    let mut straying = 0;
    for _ in 0..30_000 {
        let source = generator.script();
        let Ok(script) = interpreter.compile(&script_id(source.as_bytes()), source.as_bytes()) else { continue };
        let mut check = KeyCheck::default();
        interpreter.run(&script, (&DECLARED, &[b"and", b"get", b"x"]), &mut check, &mut ReplyBuf::default());
        assert!(check.undeclared == 0 || !script.uses_declared_keys_alone(), "{source}");
        accepted += usize::from(check.declared > 0 && script.uses_declared_keys_alone());
        straying += usize::from(check.undeclared > 0);
    }
    assert!(accepted > 1_000 && straying > 1_000, "{accepted} accepted, {straying} used other keys");
}
