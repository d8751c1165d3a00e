-- Paces the garbage collector, so that garbage cannot make a script fail. In: the memory limit in KiB.
--
-- Lua 5.1 collects in small steps, waits until memory use has doubled, and does not collect when an allocation fails.
-- Here each cycle is completed at once, and the next one starts when half of the remaining room is used.
local limit = ...
local collectgarbage, newproxy, min, max = collectgarbage, newproxy, math.min, math.max
-- Without this, a script that approaches its limit would collect after every allocation.
local GROWTH_MIN = 0.1

collectgarbage('setstepmul', 0)
-- Each cycle finalizes one such object, which leaves another for the next cycle.
getmetatable(newproxy(true)).__gc = function(finalized)
  newproxy(finalized)
  local live = collectgarbage('count')
  collectgarbage('setpause', 100 + 100 * max(GROWTH_MIN, min(1, (limit - live) / 2 / live)))
end
