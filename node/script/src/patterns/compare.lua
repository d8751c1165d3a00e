-- Compares `string` with `standard` on generated patterns, malformed ones too. Returns how many of them matched.
local seed = 1
local function pick(list)
  seed = seed * 16807 % 2147483647
  return list[seed % #list + 1]
end
local function join(list, counts)
  local parts = {}
  for i = 1, pick(counts) do parts[i] = pick(list) end
  return table.concat(parts)
end
local function show(...)
  local parts = {}
  for i = 1, select('#', ...) do
    local value = select(i, ...)
    parts[i] = type(value) .. ':' .. tostring(value)
  end
  return table.concat(parts, ' ')
end
local function compare(call, ...)
  local expected, found = show(pcall(call, standard, ...)), show(pcall(call, string, ...))
  if found ~= expected then error(('%q gave %q, not %q'):format(show(...), found, expected)) end
end
local function find(library, ...) return show(library.find(...)) end
local function match(library, ...) return show(library.match(...)) end
local function gsub(library, ...) return show(library.gsub(...)) end
local function gmatch(library, ...)
  local all = ''
  for a, b, c in library.gmatch(...) do all = all .. show(a, b, c) end
  return all
end

local LETTERS = { 'a', 'a', 'a', 'b', 'b', '1', ' ', '(', ')', ']', '-', '%', '^', '\0', '\200' }
local ITEMS = {
  'a', 'a', 'b', '.', '.', '*', '+', '-', '?', '.*', '.-', 'a?', '%a+', '^', '$', '(', ')', '()', '(.)', '(a*)', '((.)b?)',
  '%', '%1', '%2', '%0', '%W', '%z', '[', '[^', ']', '[a-]', '[]a]', '[^%d ]', '[1-a]', '[ -%%]', '%b()', '%baa', '%b',
  '%f[%w]', '%f[%z]', '%f', '\0',
}
local REPLACEMENTS = { '', 'x', '<%0>', '%1%2', '%1', '%%%', '%x', 7, true, show, { a = 1, b = false, [2] = 'two', ['1'] = {} } }
local NUMBERS = { 1, 1, 1, 2, 0, -1, -3, -99, 5, 99, 99, 1.5, 'x' }
local matches = 0
for _ = 1, 20000 do
  local subject, pattern = join(LETTERS, { 0, 1, 3, 6, 12 }), join(ITEMS, { 0, 1, 1, 2, 2, 3, 4, 6 })
  compare(find, subject, pattern, pick(NUMBERS), pick({ false, false, true }))
  compare(match, subject, pattern, pick(NUMBERS))
  compare(gmatch, subject, pattern)
  compare(gsub, subject, pattern, pick(REPLACEMENTS), pick(NUMBERS))
  if type(select(2, pcall(string.find, subject, pattern))) == 'number' then matches = matches + 1 end
end
local bytes = ''
for byte = 0, 255 do bytes = bytes .. string.char(byte) end
for byte = 1, 255 do compare(gsub, bytes, '%' .. string.char(byte), '') end
compare(gsub, bytes:rep(300), '%w+', '%0%0')
compare(match, 'a', ('()'):rep(32))
compare(match, 'a', ('()'):rep(33))
compare(gsub, 1231, 1, 4)
return matches
