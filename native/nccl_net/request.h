// One isend or irecv, shared by the requesting thread and the thread that runs it.
#pragma once

#include <array>
#include <atomic>

#include "abi.h"

namespace cwsnap {

struct Request {
  enum RequestState : int { Free, Pending, Done };
  std::atomic<int> state{Free};
  // Written by the requesting thread before the request is handed over, by the other one until it is done.
  int result = abi::kSuccess;
  int count = 0;
  int left = 0;
  std::array<int, abi::kMostReceives> sizes{};

  void finish(int outcome) {
    result = outcome;
    state.store(Done, std::memory_order_release);
  }
};

// The requests of one communicator. NCCL calls from one thread at a time.
class Requests {
 public:
  Request* take(int count) {
    for (size_t tried = 0; tried < all_.size(); ++tried) {
      Request& request = all_[next_++ % all_.size()];
      if (request.state.load(std::memory_order_acquire) != Request::Free) continue;
      request.result = abi::kSuccess;
      request.count = request.left = count;
      request.sizes.fill(0);
      request.state.store(Request::Pending, std::memory_order_release);
      return &request;
    }
    return nullptr;
  }

  void fail(int result) {
    for (Request& request : all_)
      if (request.state.load(std::memory_order_acquire) == Request::Pending) request.finish(result);
  }

 private:
  std::array<Request, abi::kMostRequests * abi::kMostReceives> all_;
  size_t next_ = 0;
};

}  // namespace cwsnap
