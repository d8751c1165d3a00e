-- What scripts see, and how one is run. In: `native`, the functions that are not written in Lua. Out: `describe`,
-- which makes a table of an error that ends a script; `globals`, where KEYS and ARGV belong; the environment of scripts; that of libraries;
-- and `load_library`, which runs the code of one and returns the functions that it registers.
local native = ...
local error, type, tostring, rawset, xpcall, select = error, type, tostring, rawset, xpcall, select
local pairs, setmetatable, getmetatable, rawget = pairs, setmetatable, getmetatable, rawget
local tonumber, pcall = tonumber, pcall

-- The contents of each read-only proxy.
local readonly = native.proxies
local function refuse_change()
  error('Attempt to modify a readonly table', 2)
end
local function protect(table)
  local shown = setmetatable({}, { __index = table, __newindex = refuse_change, __metatable = false })
  readonly[shown] = table
  return shown
end

-- Errors of functions that are not written in Lua are objects of their own.
local function plain(err)
  if type(err) ~= 'userdata' then return err end
  local text, of_command = native.describe(err)
  if of_command then return { err = text } end
  return text
end
-- Every error that a script catches passes here, so that it cannot catch the one that ends it.
local function caught(err)
  err = plain(err)
  local why = native.ended(err)
  if why then error(why, 0) end
  return err
end
local function plain_results(ok, ...)
  if ok then return true, ... end
  local err = caught((...))
  -- As the field has it: who catches an error of a command gets its text.
  if type(err) == 'table' then
    local text = err.err
    if type(text) == 'string' or type(text) == 'number' then return false, text end
  end
  return false, err
end

-- A number as C makes an integer of it.
local function whole(number)
  return number < 0 and math.ceil(number) or math.floor(number)
end

-- A function that fails gives nil and its error.
local redis = {
  error_reply = function(...)
    local text = ...
    if select('#', ...) ~= 1 or type(text) ~= 'string' then
      return { err = 'ERR wrong number or type of arguments' }
    end
    text = text:match('^%Z*')
    if text:sub(1, 1) == '-' then text = text:sub(2) end
    if not text:find(' ', 1, true) then text = 'ERR ' .. text end
    return { err = text }
  end,
  status_reply = function(...)
    local text = ...
    if select('#', ...) ~= 1 or type(text) ~= 'string' then
      return { err = 'ERR wrong number or type of arguments' }
    end
    return { ok = text }
  end,
  sha1hex = function(...)
    if select('#', ...) ~= 1 then return nil, 'ERR wrong number of arguments' end
    local text = ...
    if type(text) ~= 'string' and type(text) ~= 'number' then text = '' end
    return native.sha1hex(tostring(text))
  end,
  log = function(level, ...)
    if select('#', ...) < 1 then return nil, 'ERR server.log() requires two arguments or more.' end
    level = tonumber(level)
    if not level then return nil, 'ERR First argument must be a number (log level).' end
    level = whole(level)
    if not (level >= 0 and level <= 3) then return nil, 'ERR Invalid log level.' end
    local parts = {}
    for i = 1, select('#', ...) do parts[i] = tostring((select(i, ...))) end
    native.log(level, table.concat(parts, ' '))
  end,
  setresp = function(...)
    local version = ...
    if select('#', ...) ~= 1 then return nil, 'ERR server.setresp() requires one argument.' end
    version = whole(tonumber(version) or 0)
    if version ~= 2 and version ~= 3 then return nil, 'ERR RESP version must be 2 or 3.' end
    native.setresp(version)
  end,
  -- What a script does is a record by effect, so there is nothing to choose.
  set_repl = function(...)
    local flags = ...
    if select('#', ...) ~= 1 then return nil, 'ERR server.set_repl() requires one argument.' end
    flags = whole(tonumber(flags) or 0)
    if not (flags >= 0 and flags <= 3) then
      return nil, 'ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.'
    end
  end,
  replicate_commands = function() return true end,
  breakpoint = function() return false end,
  debug = function() end,
  acl_check_cmd = function(...)
    if select('#', ...) == 0 then return nil, 'ERR Please specify at least one argument for this call' end
    for i = 1, select('#', ...) do
      local kind = type((select(i, ...)))
      if kind ~= 'string' and kind ~= 'number' then return nil, 'ERR Command arguments must be strings or integers' end
    end
    local permitted = native.permits(...)
    if permitted == nil then return nil, 'ERR Invalid command passed to server.acl_check_cmd()' end
    return permitted
  end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
  SERVER_NAME = 'valkey', VALKEY_VERSION = native.version, VALKEY_VERSION_NUM = native.version_number,
}

-- As functions that are not written in Lua: the place of an error in them is where they were called, also by `return redis.log()`.
for name, value in pairs(redis) do
  if type(value) == 'function' then redis[name] = native.guarded(value) end
end
redis.call, redis.pcall = native.call, native.pcall

math.random, math.randomseed = native.random, native.randomseed
getmetatable('').__metatable = false

local env
-- Makes a function of a text; byte code can do what no source can.
local function compile(text, name)
  if text:byte(1) == 27 then return nil, 'attempt to load chunk that is no text' end
  local chunk, why = native.compile(text, name or text, env)
  if not chunk then return nil, caught(why) end
  return chunk
end
local function expect(kind, name, ...)
  local given = select('#', ...) == 0 and 'no value' or type((...))
  if given ~= kind then
    error("bad argument #1 to '" .. name .. "' (" .. kind .. ' expected, got ' .. given .. ')', 3)
  end
end

-- An error that ends a coroutine is told as it is: that of a command has all its fields.
local function resumed(ok, ...)
  if ok then return true, ... end
  return false, caught((...))
end
local coroutines = {}
for name, value in pairs(coroutine) do coroutines[name] = value end
local resume = coroutine.resume
coroutines.resume = function(...) return resumed(resume(...)) end

local globals = {
  assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs,
  pcall = function(...) return plain_results(pcall(...)) end, rawequal = rawequal, rawget = rawget, select = select,
  tonumber = tonumber, tostring = tostring, type = type, unpack = native.unpack, _VERSION = _VERSION,
  xpcall = function(body, handler)
    return resumed(xpcall(body, function(err)
      err = plain(err)
      -- Nothing could interrupt the handler of an error that the hook raised.
      if native.ended(err) then return err end
      return handler(err)
    end))
  end,
  setmetatable = function(table, ...)
    if readonly[table] then error('Attempt to modify a readonly table', 2) end
    return setmetatable(table, ...)
  end,
  rawset = function(table, key, value)
    if readonly[table] then error('Attempt to modify a readonly table', 2) end
    return rawset(table, key, value)
  end,
  collectgarbage = function(what)
    return what == 'count' and collectgarbage('count') or 0
  end,
  loadstring = function(text, name)
    if type(text) == 'number' then text = tostring(text) end
    if type(text) ~= 'string' then
      error("bad argument #1 to 'loadstring' (string expected, got " .. type(text) .. ')', 2)
    end
    return compile(text, name)
  end,
  load = function(...)
    expect('function', 'load', ...)
    local reader, name = ...
    local pieces = {}
    repeat
      local ok, piece = plain_results(pcall(reader))
      if not ok then return nil, piece end
      if piece ~= nil and type(piece) ~= 'string' and type(piece) ~= 'number' then
        return nil, 'reader function must return a string'
      end
      pieces[#pieces + 1] = piece
    until piece == nil or piece == ''
    return compile(table.concat(pieces), name or '=(load)')
  end,
  coroutine = protect(coroutines), string = protect(string), table = protect(table), math = protect(math), os = protect({ clock = os.clock }),
  cjson = protect(native.cjson), cmsgpack = protect(native.cmsgpack), bit = protect(native.bit),
  struct = protect(native.struct), redis = protect(redis), server = protect(redis),
}
string.dump = nil
local missing = {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}
-- Functions get their keys and arguments otherwise.
local library_globals = {}
for name, value in pairs(globals) do library_globals[name] = value end
setmetatable(globals, missing)
setmetatable(library_globals, missing)
env = setmetatable({}, { __index = globals, __newindex = refuse_change, __metatable = false })
readonly[env] = globals
globals._G = env

local function describe(err)
  err = plain(err)
  if type(err) ~= 'table' then err = { err = 'ERR ' .. tostring(err) } end
  local text = err.err
  if type(text) ~= 'string' and type(text) ~= 'number' then text = 'ERR unknown error' end
  return { err = text, source = '@user_script', line = native.line() }
end

-- The functions that the library registers whose code is run.
local registered
local FLAGS = {
  ['no-writes'] = true, ['allow-oom'] = true, ['allow-stale'] = true, ['no-cluster'] = true, ['allow-cross-slot-keys'] = true,
}
local function is_text(value)
  return type(value) == 'string' or type(value) == 'number'
end
-- What each named argument of `register_function` must be, and what the error says where it is something else.
local ARGUMENTS = {
  function_name = { is_text, 'ERR function_name argument given to server.register_function must be a string' },
  description = { is_text, 'ERR description argument given to server.register_function must be a string' },
  callback = {
    function(value) return type(value) == 'function' end,
    'ERR callback argument given to server.register_function must be a function',
  },
  flags = {
    function(value) return type(value) == 'table' end,
    'ERR flags argument to server.register_function must be a table representing function flags',
  },
}
local function register_named(given)
  for name, value in pairs(given) do
    local argument = ARGUMENTS[name]
    if not argument then return nil, 'ERR unknown argument given to server.register_function' end
    if not argument[1](value) then return nil, argument[2] end
  end
  local flags = {}
  for i, flag in ipairs(given.flags or {}) do
    if not FLAGS[flag] then return nil, 'ERR unknown flag given' end
    flags[i] = flag
  end
  if not given.function_name then return nil, 'ERR server.register_function must get a function name argument' end
  if not given.callback then return nil, 'ERR server.register_function must get a callback argument' end
  local description = given.description and tostring(given.description)
  registered[#registered + 1] =
    { name = tostring(given.function_name), callback = given.callback, description = description, flags = flags }
end
local function register_function(...)
  local count, name, callback = select('#', ...), ...
  if count == 1 then
    if type(name) == 'table' then return register_named(name) end
    return nil, 'ERR calling server.register_function with a single argument is only applicable to Lua table '
      .. '(representing named arguments).'
  end
  if count ~= 2 then return nil, 'ERR wrong number of arguments to server.register_function' end
  if not is_text(name) then return nil, 'ERR first argument to server.register_function must be a string' end
  if type(callback) ~= 'function' then
    return nil, 'ERR second argument to server.register_function must be a function'
  end
  return register_named({ function_name = name, callback = callback })
end

-- While its code runs, a library sees nothing but this.
local loader = { register_function = native.guarded(register_function), log = redis.log }
for name, value in pairs(redis) do
  if name:find('^LOG_') or name:find('VERSION') or name == 'SERVER_NAME' then loader[name] = value end
end
loader = protect(setmetatable(loader, missing))
local loader_globals = setmetatable({ redis = loader, server = loader }, missing)
local library_meta = { __index = library_globals, __newindex = refuse_change, __metatable = false }
local library_env = setmetatable({}, library_meta)
readonly[library_env] = library_globals
library_globals._G = library_env

local function load_library(code)
  registered, library_meta.__index = {}, loader_globals
  local ok, err = xpcall(code, describe)
  library_meta.__index = library_globals
  if not ok then return nil, type(err) == 'table' and err.err or 'ERR ' .. tostring(err) end
  for _, made in ipairs(registered) do
    local callback = made.callback
    made.run = function() return callback(rawget(globals, 'KEYS'), rawget(globals, 'ARGV')) end
  end
  return registered
end

return describe, globals, env, library_env, load_library
