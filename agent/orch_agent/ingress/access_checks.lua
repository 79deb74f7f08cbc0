-- The actions of access_checks.py, which also defines the constants that are missing here.
--
-- HAProxy's own HTTP client repeats a request that times out, reads a body of any size, and cannot use the successor's
-- socket. A plain socket is enough, because its other end is HAProxy, which has validated the answer.

local routes, hosts = Map.new(ROUTES_MAP, Map._beg), Map.new(HOSTS_MAP, Map._str)
local access_rules = Map.new(ACCESS_RULES_MAP, Map._beg)
local SOCKET = os.getenv("DIRECTORY") .. "/" .. SUCCESSOR_SOCKET
-- A reply must fit in one buffer.
local REPLY_BYTES = 28000
local TO_FORWARD_AUTH = {
  "cookie", "authorization", "proxy-authorization", "accept", "accept-language", "user-agent", "origin",
  "x-requested-with",
}
local TO_CLIENT = {
  "location", "set-cookie", "www-authenticate", "proxy-authenticate", "retry-after", "content-type",
  "content-security-policy", "x-frame-options",
}

local function wildcard_of(host) return (host:gsub("^[^.]+", "*")) end
local function routed_name(host) return hosts:lookup(host) and host or wildcard_of(host) end
local function find_route(host, path) return routes:lookup(routed_name(host) .. path .. "/") end

local function present_route(txn)
  return find_route(txn:get_var("txn.host"), txn:get_var("txn.path") or "")
end

local function owner_of(route) return route:match(FIELD.owner) end
local function rules_id_of(route) return route:match(FIELD.rules_id) end
local function is_localhost(host) return ("." .. host):find("%.localhost$") end

-- Returns the host, the path with its query, the owner and the route's path of a host's forward-auth service.
local function forward_auth_of(parts)
  local host, path, owner, route_path = parts:match("^[^:]*:[^:]*:([^:/]*)([^:]*):([^:]*):([^:]*)")
  return host, path == "" and "/" or path, owner, route_path
end

-- Returns whether a route would only be a fallback for the forward-auth service.
-- Many applications answer any path with 200.
local function is_stand_in(host, route_path, route)
  -- Without a final slash, only a shorter path matches.
  if route == routes:lookup(routed_name(host) .. route_path) then return true end
  if route ~= find_route(host, "") then return false end
  local wildcard = routes:lookup(wildcard_of(host) .. "/")
  if wildcard and wildcard:match(FIELD.service_id) == route:match(FIELD.service_id) then return true end
  if not rules_id_of(route) then return false end
  local parts = access_rules:lookup(rules_id_of(route) .. "/parts")
  return not parts or forward_auth_of(parts) ~= ""
end

-- A question bypasses the access rules, so it cannot cause another question. Therefore it must not reach what
  -- another owner has closed.
local function may_ask(asking_host, asking_route, host, path, route)
  if owner_of(asking_route) == owner_of(route) then return true end
  if is_localhost(host) and not is_localhost(asking_host) then return false end
  return not rules_id_of(route) or access_rules:lookup(rules_id_of(route) .. "/public" .. path .. "/")
end

-- Routes a question, if it goes to the forward-auth service of the request that it describes.
core.register_action("route_question", {"http-req"}, function(txn)
  local asking_host = txn.sf:req_fhdr("x-forwarded-host")
  local asking_route = find_route(asking_host, txn.sf:req_fhdr("x-forwarded-uri"):match("^[^?]*"))
  local rules_id = asking_route and rules_id_of(asking_route)
  local parts = rules_id and access_rules:lookup(rules_id .. "/parts")
  if not parts then return end
  local host, path, owner, route_path = forward_auth_of(parts)
  if host ~= txn.sf:req_fhdr("host") or path ~= txn.sf:pathq() then return end
  path = txn.sf:path() -- without the query
  local route = find_route(host, path)
  if not route or owner_of(route) ~= owner or is_stand_in(host, route_path, route) then return end
  if route:match(FIELD.redirect) or not may_ask(asking_host, asking_route, host, path, route) then return end
  txn:set_var("txn.route", route)
  txn:set_var("txn.host", host)
  txn:set_var("txn.path", path)
  txn:set_var("txn.proto", "https")
  txn:set_var("txn.is_question", true)
end)

local function question(txn)
  local host, path = forward_auth_of(txn:get_var("txn.parts"))
  local lines = {
    "PROXY UNKNOWN",
    "GET " .. path .. " HTTP/1.0", -- so that the connection ends with the answer
    "host: " .. host,
    "x-forwarded-proto: https",
    "x-forwarded-host: " .. txn:get_var("txn.host"),
    "x-forwarded-method: " .. txn.sf:method(),
    "x-forwarded-uri: " .. txn.sf:pathq(),
    "x-forwarded-for: " .. txn:get_var("txn.client"),
    "x-real-ip: " .. txn:get_var("txn.client"),
  }
  local given = txn.http:req_get_headers()
  if txn:get_var("txn.has_password") then given.authorization = nil end
  for _, name in ipairs(TO_FORWARD_AUTH) do
    if given[name] then
      table.insert(lines, name .. ": " .. table.concat(given[name], name == "cookie" and "; " or ", ", 0))
    end
  end
  assert(not table.concat(lines):find("[\r\n]"), "a request has a line break in a field")
  return table.concat(lines, "\r\n") .. "\r\n\r\n"
end

-- Returns the answer, or its start if it is too long or too slow.
local function exchange(request)
  local socket, text, deadline = core.tcp(), "", core.now().sec + QUESTION_S
  socket:settimeout(QUESTION_S)
  if socket:connect(SOCKET) and socket:send(request) then
    repeat
      local part = socket:receive(1024) or ""
      text = text .. part
    until part == "" or #text > REPLY_BYTES or core.now().sec > deadline
  end
  socket:close()
  return text
end

-- Returns the content of a chunked body, or nil if it is incomplete.
local function join_chunks(body)
  local chunks, position = {}, 1
  repeat
    local digits, start = body:match("^(%x+)\r\n()", position)
    local size = digits and tonumber(digits, 16)
    if not size or size < 0 or size > #body then return nil end
    table.insert(chunks, body:sub(start, start + size - 1))
    position = start + size + 2
  until size == 0
  return table.concat(chunks)
end

-- Returns the status, the values of each header, and the body. The status is 0 unless all headers have arrived.
local function parse(text)
  local status, head, body = text:match("^HTTP/%S+ (%d+)(.-)\r\n\r\n(.*)")
  if not status then return 0 end
  local headers = {}
  for name, value in head:gmatch("\r\n([^:]+): ?([^\r]*)") do
    headers[name] = headers[name] or {}
    table.insert(headers[name], value)
  end
  if headers["transfer-encoding"] then body = join_chunks(body) end
  if #text > REPLY_BYTES or not body or headers["content-encoding"] then
    headers["content-type"], body = {"text/plain"}, "sign in to use this site\n"
  end
  return tonumber(status), headers, body
end

local function is_identity(name)
  for _, prefix in ipairs(IDENTITY_PREFIXES) do
    if name:sub(1, #prefix) == prefix then return true end
  end
end

local function admit(txn, headers)
  for name, values in pairs(headers) do
    if is_identity(name) then
      txn.http:req_add_header(name, table.concat(values, ","))
      -- A client could fill the buffer, so that a header which restricts it is left out.
      if txn.f:req_fhdr_cnt(name) ~= 1 then return end
    end
  end
  for number, cookie in ipairs(headers["set-cookie"] or {}) do txn:set_var("txn.auth_cookie" .. number, cookie) end
  txn:set_var("txn.admitted", true)
end

local function refuse(txn, status, headers, body)
  local reply = txn:reply{status = status, body = body, headers = {["cache-control"] = {"no-store"}}}
  for _, name in ipairs(TO_CLIENT) do
    for _, value in ipairs(headers[name] or {}) do reply:add_header(name, value) end
  end
  txn:done(reply)
end

core.register_action("forward_auth", {"http-req"}, function(txn)
  local status, headers, body = parse(exchange(question(txn)))
  if present_route(txn) ~= txn:get_var("txn.route") or txn.sf:stopping() ~= "0" then
    -- The rules or the backend may have changed by now. Without a route, the request is passed on and starts again.
    txn:unset_var("txn.route")
    txn:set_var("txn.admitted", true)
  elseif status >= 200 and status < 300 then
    admit(txn, headers)
  elseif status >= 300 and status < 500 then
    refuse(txn, status, headers, body)
  end
end)

core.register_action("compare_access_rules", {"http-req"}, function(txn)
  local route = present_route(txn)
  local rules_id = route and rules_id_of(route)
  if rules_id and rules_id ~= rules_id_of(txn:get_var("txn.route")) then txn:set_var("txn.has_new_rules", true) end
  txn:set_var("txn.is_compared", true)
end)
