//! Argument checking for Lua library functions that are written in Rust. They convert arguments and report errors like
//! their C originals, because scripts display and compare the error messages.
//!
//! In: a Rust function that takes [`Arguments`]. Out: a Lua function whose errors include the script line that called
//! it.

use mlua::{Error, Function, Lua, LuaString, MultiValue, Result, Value};

/// An error of a library function.
pub(crate) enum Failure {
    /// An invalid argument: its position, and the reason.
    Argument(usize, String),
    Message(String),
    Lua(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Lua(error)
    }
}

impl Failure {
    pub(crate) fn message(text: impl Into<String>) -> Self {
        Self::Message(text.into())
    }

    /// Converts to a Lua error as `luaL_error` and `luaL_argerror` do. If a script called the function, the message
    /// starts with the line of the call.
    pub(crate) fn into_lua_error(self, lua: &Lua) -> Error {
        let text = match self {
            Self::Lua(error) => return error,
            Self::Message(text) => text,
            Self::Argument(number, reason) => {
                let name = lua.inspect_stack(0, |frame| frame.names().name.map(|name| name.into_owned())).flatten();
                format!("bad argument #{number} to '{}' ({reason})", name.as_deref().unwrap_or("?"))
            }
        };
        let line = lua.inspect_stack(1, |frame| {
            let is_script = frame.source().source.as_deref() == Some("@user_script");
            is_script.then(|| frame.current_line()).flatten()
        });
        match line.flatten() {
            Some(line) => Error::runtime(format!("user_script:{line}: {text}")),
            None => Error::runtime(text),
        }
    }
}

/// Wraps `run` as a Lua function.
pub(crate) fn function<F>(lua: &Lua, run: F) -> Result<Function>
where
    F: Fn(&Lua, &Arguments<'_>) -> std::result::Result<MultiValue, Failure> + 'static,
{
    lua.create_function(move |lua, values: MultiValue| {
        run(lua, &Arguments { lua, values: &values }).map_err(|failure| failure.into_lua_error(lua))
    })
}

/// Wraps one value as a function's return values.
pub(crate) fn single(value: Value) -> MultiValue {
    MultiValue::from_vec(vec![value])
}

/// The arguments of a call. Positions start at 1.
pub(crate) struct Arguments<'a> {
    lua: &'a Lua,
    values: &'a MultiValue,
}

impl Arguments<'_> {
    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    pub(crate) fn value(&self, number: usize) -> Option<&Value> {
        self.values.get(number.checked_sub(1)?)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Value> {
        self.values.iter()
    }

    /// Returns a string argument. A number is converted as Lua converts it.
    pub(crate) fn string(&self, number: usize) -> std::result::Result<LuaString, Failure> {
        match self.value(number) {
            Some(Value::String(text)) => Ok(text.clone()),
            Some(other @ (Value::Number(_) | Value::Integer(_))) => {
                self.lua.coerce_string(other.clone())?.ok_or_else(|| self.type_error(number, "string"))
            }
            _ => Err(self.type_error(number, "string")),
        }
    }

    /// Returns a number argument. A string is converted as Lua converts it.
    pub(crate) fn number(&self, number: usize) -> std::result::Result<f64, Failure> {
        match self.value(number) {
            Some(Value::Number(value)) => Ok(*value),
            Some(Value::Integer(value)) => Ok(*value as f64),
            Some(text @ Value::String(_)) => {
                self.lua.coerce_number(text.clone())?.ok_or_else(|| self.type_error(number, "number"))
            }
            _ => Err(self.type_error(number, "number")),
        }
    }

    /// Returns a number argument, truncated to an integer.
    pub(crate) fn integer(&self, number: usize) -> std::result::Result<i64, Failure> {
        const TWO_POW_63: f64 = 9_223_372_036_854_775_808.0;
        let value = self.number(number)?;
        // Out-of-range values become `i64::MIN`, as on x86-64.
        Ok(if (-TWO_POW_63..TWO_POW_63).contains(&value) { value as i64 } else { i64::MIN })
    }

    /// Like `integer`, but returns `default` if the argument is absent or nil.
    pub(crate) fn integer_or(&self, number: usize, default: i64) -> std::result::Result<i64, Failure> {
        match self.value(number) {
            None | Some(Value::Nil) => Ok(default),
            Some(_) => self.integer(number),
        }
    }

    pub(crate) fn type_error(&self, number: usize, expected: &str) -> Failure {
        let found = self.value(number).map_or("no value", type_name);
        Failure::Argument(number, format!("{expected} expected, got {found}"))
    }
}

/// Returns the name of a value's type, as Lua's `type` does.
pub(crate) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Nil => "nil",
        Value::Boolean(_) => "boolean",
        Value::LightUserData(_) | Value::UserData(_) | Value::Error(_) => "userdata",
        Value::Integer(_) | Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Table(_) => "table",
        Value::Function(_) => "function",
        Value::Thread(_) => "thread",
        _ => "value",
    }
}
