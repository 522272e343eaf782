-- Makes wrk send a different prompt in each request, and print its results as JSON.
-- The arguments are the body, in which %d becomes the request's number, and the number of run IDs.

local body, runs
local number = 0

function init(args)
  body, runs = args[1], tonumber(args[2])
end

function request()
  number = number + 1
  wrk.headers["x-haltgate-session"] = "run-" .. number % runs
  return wrk.format("POST", nil, nil, body:format(number))
end

-- The rate counts only successful requests. The latencies are in milliseconds.
function done(summary, latency)
  local errors = summary.errors
  print(string.format(
    '{"rate": %f, "p50": %f, "p99": %f, "errors": %d}',
    (summary.requests - errors.status) / summary.duration * 1e6,
    latency:percentile(50) / 1000,
    latency:percentile(99) / 1000,
    errors.connect + errors.read + errors.write + errors.status + errors.timeout
  ))
end
