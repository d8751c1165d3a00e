-- What scripts see, and how one is run. In: `native`, the functions that are not written in Lua. Out: `describe`,
-- which makes a table of an error that ends a script; `globals`, where KEYS and ARGV belong; the environment of scripts; that of libraries;
-- and `load_library`, which runs the code of one and returns the functions that it registers.
local native = ...
local error, type, tostring, select = error, type, tostring, select
local pairs, setmetatable, getmetatable, rawget = pairs, setmetatable, getmetatable, rawget
local pcall, plain, caught, concat = native.pcall, native.plain, native.caught, table.concat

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

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = native.version, REDIS_VERSION_NUM = native.version_number,
  SERVER_NAME = 'valkey', VALKEY_VERSION = native.version, VALKEY_VERSION_NUM = native.version_number,
}
for name, value in pairs(native.redis) do redis[name] = value end

math.random, math.randomseed = native.random.random, native.random.randomseed
coroutine.resume = native.resume
getmetatable('').__metatable = false

local function is_text(value)
  return type(value) == 'string' or type(value) == 'number'
end

local env
local function compile(text, name)
  local chunk = native.load(text, name or text, env)
  if type(chunk) == 'function' then return chunk end
  return nil, caught(chunk)
end

local globals = {
  assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs,
  pcall = pcall, xpcall = native.xpcall, rawequal = rawequal, rawget = rawget, select = select,
  tonumber = tonumber, tostring = tostring, type = type, unpack = native.unpack, _VERSION = _VERSION,
  setmetatable = setmetatable, rawset = rawset, collectgarbage = collectgarbage, gcinfo = gcinfo,
  loadstring = function(text, name)
    local kind = type(text)
    if kind == 'number' then
      text = tostring(text)
    elseif kind ~= 'string' then
      error("bad argument #1 to 'loadstring' (string expected, got " .. kind .. ')', 2)
    end
    return compile(text, name)
  end,
  load = function(...)
    local reader, name = ...
    if type(reader) ~= 'function' then
      local kind = select('#', ...) == 0 and 'no value' or type(reader)
      error("bad argument #1 to 'load' (function expected, got " .. kind .. ')', 2)
    end
    local pieces = {}
    while true do
      local ok, piece = pcall(reader)
      if not ok then return nil, piece end
      if piece == nil or piece == '' then break end
      if not is_text(piece) then return nil, 'reader function must return a string' end
      pieces[#pieces + 1] = piece
    end
    return compile(concat(pieces), name or '=(load)')
  end,
  coroutine = protect(coroutine), string = protect(string), table = protect(table), math = protect(math), os = protect({ clock = os.clock }),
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
-- These two functions return nil and an error reply if they fail, which `native.guarded` raises.
local function register_named(given)
  for name, value in pairs(given) do
    local argument = ARGUMENTS[name]
    if not argument then return nil, 'ERR unknown argument given to server.register_function' end
    if not argument[1](value) then return nil, argument[2] end
  end
  local flags = {}
  for i, flag in ipairs(given.flags or {}) do
    flags[i] = type(flag) == 'string' and flag:lower()
    if not FLAGS[flags[i]] then return nil, 'ERR unknown flag given' end
  end
  if not given.function_name then return nil, 'ERR server.register_function must get a function name argument' end
  if not given.callback then return nil, 'ERR server.register_function must get a callback argument' end
  local description = given.description and tostring(given.description)
  registered[#registered + 1] =
    { name = tostring(given.function_name), callback = given.callback, description = description, flags = flags }
end
local function register_function(...)
  if not registered then return nil, 'ERR server.register_function can only be called on FUNCTION LOAD command' end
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
  -- Lua's own `xpcall` does not raise an abort again, but it has no room for its status after many results, so these are dropped.
  local ok, err = xpcall(function() code() end, describe)
  local functions = registered
  registered, library_meta.__index = nil, library_globals
  if not ok then return nil, type(err) == 'table' and err.err or 'ERR ' .. tostring(err) end
  for _, made in ipairs(functions) do
    local callback = made.callback
    made.run = function() return callback(rawget(globals, 'KEYS'), rawget(globals, 'ARGV')) end
  end
  return functions
end

return describe, globals, env, library_env, load_library
