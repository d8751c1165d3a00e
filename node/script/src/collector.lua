-- Paces the garbage collector, so that garbage cannot make a script fail. In: the memory limit in KiB. Out: a function
-- that starts the pacing. It must be started again now and then, because it ends if a script leaves it no stack.
--
-- Lua 5.1 collects in small steps, waits until memory use has doubled, and does not collect when an allocation fails.
-- Here each cycle is completed at once, and the next one starts when half of the remaining room is used.
local limit = ...
local collectgarbage, getmetatable, newproxy, min, max = collectgarbage, getmetatable, newproxy, math.min, math.max
-- Without this, a script that approaches its limit would collect after every allocation.
local GROWTH_MIN = 0.1
local current

-- Each cycle finalizes one object, which leaves another for the next cycle.
local function pace(finalized)
  if getmetatable(finalized) ~= current then return end
  newproxy(finalized)
  local live = collectgarbage('count')
  collectgarbage('setpause', 100 + 100 * max(GROWTH_MIN, min(1, (limit - live) / 2 / live)))
end

return function()
  collectgarbage('setstepmul', 0)
  current = getmetatable(newproxy(true))
  current.__gc = pace
end
