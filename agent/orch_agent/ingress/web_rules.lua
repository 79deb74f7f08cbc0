-- The Lua actions that apply a route's redirects, headers and rate limits. web_rules.py describes the entries of their
-- map, and web_checks.py has the rules that call them and defines the constants that this file does not declare.

local web_rules = Map.new(WEB_RULES_MAP, Map._beg)
-- No path of a redirect or a rate limit is longer, so the rest of a request's path cannot change what it matches.
local MATCHED_LENGTH = 1024

local function unescape(text)
  return (text:gsub("%%(%x%x)", function(digits) return string.char(tonumber(digits, 16)) end))
end

local function escape(character) return string.format("%%%02X", character:byte()) end

-- Returns the rate limit for a path. Applications accept many spellings of a path, so this ignores case, escapes,
-- parameters such as ";a=b", and empty segments. They disagree about where ".." leads, and browsers never send it, so
-- such a path gets the strictest limit.
local function find_limit(rules_id, path)
  local segments = {}
  for segment in unescape(unescape(path)):lower():gmatch("[^/\\]+") do
    local name = segment:match("^[^;?#%s\0]*")
    if name == ".." then return web_rules:lookup(rules_id .. "/strictest") end
    if name ~= "" and name ~= "." then table.insert(segments, "/" .. name) end
  end
  return web_rules:lookup(rules_id .. "/limit" .. table.concat(segments):sub(1, MATCHED_LENGTH) .. "/")
end

-- Sets the variables with which the next rules count the request. Each period of a limit has its own counter.
local function choose_counter(txn, limit)
  local requests, period_s = limit:match("^(%d+):(%d+):")
  requests, period_s = tonumber(requests), tonumber(period_s)
  local now_s = txn.f:date()
  txn:set_var("req.counter", string.format("%s %s %d", txn:get_var("txn.key"), limit, now_s // period_s))
  txn:set_var("req.allowed", requests)
  txn:set_var("req.period", period_s)
  txn:set_var("req.retry_after", period_s - now_s % period_s)
end

-- Looks up everything that applies to a request. The entries may be gone by the time that its response arrives.
core.register_action("find_web_rules", {"http-req"}, function(txn)
  local rules_id, path = txn:get_var("txn.route"):match(FIELD.web_rules_id), txn:get_var("txn.path") or ""
  local headers = web_rules:lookup(rules_id .. "/headers")
  if headers then
    txn:set_var("txn.headers", headers)
    txn:set_var("txn.edits_response", true)
  end
  -- The ACME client of a route with its own certificate must get its challenges.
  if txn:get_var("req.is_challenge") then return end
  -- A request over plain HTTP is only redirected, and counts when it returns over HTTPS.
  local limit = txn:get_var("txn.proto") == "https" and find_limit(rules_id, path)
  if limit then choose_counter(txn, limit) end
  local source = path:sub(1, MATCHED_LENGTH):gsub("%%%x%x", string.upper)
  local redirect = web_rules:lookup(rules_id .. "/redirect/" .. txn.c:hex(source .. "/") .. ".")
  if redirect then txn:set_var("req.redirect", redirect) end
end)

-- Returns the status and the location of the redirect that find_web_rules has found.
local function redirect_of(txn)
  if txn:get_var("txn.proto") == "http" then return 308, "https://" .. txn:get_var("txn.host") .. txn.sf:pathq() end
  local entry = txn.c:b64dec(txn:get_var("req.redirect"))
  local status, rest_starts_at, location, query, fragment = entry:match("^(%d+) (%d+) (%S+) (%S*) (%S*)$")
  if rest_starts_at ~= "0" then
    -- A browser would take "//example.com" and "/\example.com" for another host, even with a tab between the slashes.
    local rest = txn:get_var("txn.path"):sub(tonumber(rest_starts_at))
    location = location .. rest:gsub("^/+", ""):gsub("[%c \\]", escape)
  end
  local given = txn.sf:query()
  if given ~= "" then query = (query == "" and "?" or query .. "&") .. given end
  return tonumber(status), location .. query .. fragment
end

core.register_action("redirect", {"http-req"}, function(txn)
  local status, location = redirect_of(txn)
  txn:done(txn:reply{status = status, headers = {location = {location}}})
end)

core.register_action("set_headers", {"http-res"}, function(txn)
  for name, value in txn.c:b64dec(txn:get_var("txn.headers")):gmatch("([^:]+):([^\n]*)\n") do
    txn.http:res_del_header(name)
    if value ~= "" then txn.http:res_add_header(name, value) end
  end
end)

-- Keeps HAProxy from compressing a response. A later rule removes the header again.
core.register_action("mark_as_encoded", {"tcp-res"}, function(txn)
  txn:set_var("txn.is_marked_as_encoded", true)
  txn.http:res_add_header("content-encoding", "identity")
end)
