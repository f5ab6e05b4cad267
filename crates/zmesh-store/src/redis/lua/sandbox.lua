-- Builds the globals of scripts, and returns them with the function that runs a script.
--
-- Scripts get only what is listed here. Every shared table is an empty proxy for the real one. C
-- functions that could loop for long are replaced or guarded, because the time limit's hook does not
-- run inside them. Every way to catch an error passes it to `caught`, which raises it again if a
-- limit was exceeded.

local native = ...
local caught, find, match = native.caught, native.find, native.match
local error, next, pcall, rawget, select, type = error, next, pcall, rawget, select, type
local tonumber, tostring, unpack = tonumber, tostring, unpack
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local byte, linear_gsub, rep, sub = string.byte, string.gsub, string.rep, string.sub
local floor, resume = math.floor, coroutine.resume

-- More elements than fit into memory. Only a table with holes can appear to be longer.
local ELEMENTS_MAX = 2 ^ 22

-- Read-only tables

local real_of = {}

local function refuse()
  error("Attempt to modify a readonly table", 2)
end

local function readonly(real, metatable)
  local proxy = setmetatable({}, { __index = real, __newindex = refuse, __metatable = metatable or false })
  real_of[proxy] = real
  return proxy
end

local function writing(write)
  return function(target, ...)
    if real_of[target] then error("Attempt to modify a readonly table", 2) end
    return write(target, ...)
  end
end

local function reading(read)
  return function(target, ...) return read(real_of[target] or target, ...) end
end

local next_through = reading(next)

-- The real table must not escape as the state of the iterator.
local function pairs_through(target)
  if real_of[target] then return next_through, target, nil end
  return pairs(target)
end

-- Catching errors

local function settle(ok, ...)
  if ok then return ok, ... end
  return false, caught((...))
end

-- As in Redis, `pcall` returns the error of a command as a string.
local function settle_as_text(ok, ...)
  if ok then return ok, ... end
  local problem = caught((...))
  if type(problem) == "table" and type(rawget(problem, "err")) == "string" then
    return false, rawget(problem, "err")
  end
  return false, problem
end

local function raise_unless(ok, ...)
  if ok then return ... end
  error((...), 0)
end

function coroutine.resume(...)
  return settle(resume(...))
end

function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return raise_unless(settle(resume(thread, ...))) end
end

-- Strings

local function text(value, position, name)
  if type(value) == "string" then return value end
  if type(value) == "number" then return tostring(value) end
  error("bad argument #" .. position .. " to '" .. name .. "' (string expected, got " .. type(value) .. ")", 3)
end

-- Returns the bounds of a match and its captures, or the match itself if it has none.
local function captured(subject, first, last, ...)
  if not first then return end
  return first, last, ... == nil and { sub(subject, first, last) } or { ... }
end

local function replacement(with, whole, captures)
  if type(with) == "function" then return (with(unpack(captures))) end
  if type(with) == "table" then return with[captures[1]] end
  return (linear_gsub(with, "%%(.)", function(name)
    if name == "0" then return whole end
    if name < "1" or name > "9" then return name end
    return captures[tonumber(name)] or error("invalid capture index", 0)
  end))
end

string.find, string.match = find, match

function string.gmatch(subject, pattern)
  subject, pattern = text(subject, 1, "gmatch"), text(pattern, 2, "gmatch")
  if byte(pattern) == byte("^") then pattern = "%" .. pattern end
  local from = 1
  return function()
    if from > #subject + 1 then return end
    local first, last, captures = captured(subject, find(subject, pattern, from))
    if not first then return end
    from = (last < first and first or last) + 1
    return unpack(captures)
  end
end

string.gfind = string.gmatch

function string.gsub(subject, pattern, with, max)
  subject, pattern = text(subject, 1, "gsub"), text(pattern, 2, "gsub")
  if type(with) ~= "function" and type(with) ~= "table" then with = text(with, 3, "gsub") end
  max = tonumber(max) or #subject + 1
  if byte(pattern) == byte("^") and max > 1 then max = 1 end
  local parts, count, copied, from = {}, 0, 0, 1
  while count < max and from <= #subject + 1 do
    local first, last, captures = captured(subject, find(subject, pattern, from))
    if not first then break end
    local whole = sub(subject, first, last)
    local value = replacement(with, whole, captures) or whole
    if type(value) ~= "string" and type(value) ~= "number" then
      error("invalid replacement value (a " .. type(value) .. ")", 2)
    end
    count = count + 1
    parts[count] = sub(subject, copied + 1, first - 1) .. value
    copied, from = last, (last < first and first or last) + 1
  end
  return concat(parts) .. sub(subject, copied + 1), count
end

function string.rep(part, count)
  return part == "" and "" or rep(part, count)
end

getmetatable("").__metatable = readonly({ __index = readonly(string) })

-- Tables

local function check_shift(list, position)
  position = tonumber(position)
  if type(list) == "table" and position then
    if not (position > #list - ELEMENTS_MAX and position < 2 ^ 31 - 1) then
      error("position out of bounds", 3)
    end
  end
end

function table.insert(list, ...)
  if real_of[list] then error("Attempt to modify a readonly table", 2) end
  if select("#", ...) > 1 then check_shift(list, (...)) end
  return insert(list, ...)
end

function table.remove(list, ...)
  check_shift(list, (...))
  return remove(list, ...)
end

function table.sort(list, is_less)
  if is_less == nil then return sort(list, function(a, b) return a < b end) end
  return sort(list, function(a, b) return is_less(a, b) end)
end

local function visiting(entries)
  return function(list, visit)
    for key, value in entries(list) do
      local result = visit(key, value)
      if result ~= nil then return result end
    end
  end
end

table.foreach, table.foreachi = visiting(pairs), visiting(ipairs)

-- Lua 5.1 overflows an integer when it counts the results.
local function checked_unpack(list, ...)
  local first, last = ...
  local low, high = tonumber(first) or 1, tonumber(last) or type(list) == "table" and #list or 0
  if low > high and type(list) == "table" then return end
  if not (high - low < ELEMENTS_MAX and low > -2 ^ 31 and high < 2 ^ 31 - 1) then
    error("too many results to unpack", 2)
  end
  return unpack(list, ...)
end

-- Numbers

math.randomseed = native.randomseed

function math.random(low, high)
  if low == nil then return native.random() end
  if high == nil then low, high = 1, low end
  low, high = floor(low), floor(high)
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return floor(native.random() * (high - low + 1)) + low
end

-- The library `redis`

local dispatch

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_REPLICA = 2, REPL_SLAVE = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.2.0", REDIS_VERSION_NUM = 0x070200, SERVER_NAME = "zmesh",
}

local function fail(message)
  error({ err = "ERR " .. message })
end

function redis.call(...)
  local reply, has_failed = dispatch({ ... }, select("#", ...))
  if has_failed then error(reply) end
  return reply
end

function redis.pcall(...)
  return (dispatch({ ... }, select("#", ...)))
end

function redis.error_reply(...)
  local message = ...
  if select("#", ...) ~= 1 or type(message) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  if byte(message) == byte("-") then message = sub(message, 2) end
  return { err = find(message, " ", 1, true) and message or "ERR " .. message }
end

function redis.status_reply(...)
  if select("#", ...) ~= 1 or type((...)) ~= "string" then
    return { err = "ERR wrong number or type of arguments" }
  end
  return { ok = ... }
end

function redis.sha1hex(...)
  if select("#", ...) ~= 1 then fail("wrong number of arguments") end
  return native.sha1hex(... or "")
end

function redis.log(level, ...)
  if select("#", ...) == 0 then fail("server.log() requires two arguments or more.") end
  if type(level) ~= "number" then fail("First argument must be a number (log level).") end
  if level < 0 or level > 3 then fail("Invalid log level.") end
  local parts = {}
  for _, part in ipairs({ ... }) do
    if type(part) == "string" or type(part) == "number" then parts[#parts + 1] = part end
  end
  native.log(level, concat(parts, " "))
end

function redis.setresp(version)
  version = tonumber(version)
  if version ~= 2 and version ~= 3 then fail("RESP version must be 2 or 3.") end
  native.set_resp3(version == 3)
end

function redis.replicate_commands()
  return true
end

-- Every write is replicated, whatever the flags say.
function redis.set_repl(flags)
  if flags ~= 0 and flags ~= 1 and flags ~= 2 and flags ~= 3 then
    fail("Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
  end
end

-- Globals

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, gcinfo = gcinfo, getmetatable = getmetatable,
  ipairs = ipairs, rawequal = rawequal, select = select, tonumber = tonumber, tostring = tostring,
  type = type,
  loadstring = native.compile, unpack = checked_unpack,
  next = next_through, pairs = pairs_through, rawget = reading(rawget),
  rawset = writing(rawset), setmetatable = writing(setmetatable),
  bit = readonly(native.bit), cjson = readonly(native.cjson), cmsgpack = readonly(native.cmsgpack),
  coroutine = readonly(coroutine), math = readonly(math), os = readonly({ clock = native.clock }),
  redis = readonly(redis), string = readonly(string), struct = readonly(native.struct),
  table = readonly(table),
}

globals.server = globals.redis
globals._G = readonly(globals, readonly({}))

function globals.collectgarbage(action)
  if action == nil or action == "collect" or action == "count" then return collectgarbage(action) end
  return 0
end

function globals.load(read, name)
  local parts = {}
  for part in read do
    if part == "" then break end
    parts[#parts + 1] = part
  end
  return native.compile(concat(parts), name)
end

function globals.pcall(...)
  return settle_as_text(pcall(...))
end

-- The handler runs after the stack is unwound: where the hook has raised an error, no hook runs.
function globals.xpcall(body, handler)
  local function handle(ok, ...)
    if ok then return ok, ... end
    return false, (select(2, settle(pcall(handler, ...))))
  end
  return handle(settle(pcall(body)))
end

setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

local line

local function note_line(problem)
  line = native.line()
  return problem
end

return globals._G, function(script, call, keys, args)
  dispatch, line, globals.KEYS, globals.ARGV = call, nil, keys, args
  local ok, result = xpcall(script, note_line)
  dispatch, globals.KEYS, globals.ARGV = nil, nil, nil
  return ok, result, line
end
