// A lane that is one TCP connection.
//
// While a lane has unacknowledged data, the plugin checks its TCP_INFO every 20 ms. The lane is dead if two checks in
// a row find unanswered retransmissions or zero-window probes, and no acknowledgement for 150 ms. A paused peer's
// kernel still answers, but only every 500 ms, so that case needs more evidence. If our own thread has not run for a
// while, it skips the round.
#pragma once

#include <vector>

#include "lane.h"

namespace cwsnap {

class TcpLane : public Lane {
 public:
  TcpLane(Loop& loop, const Settings& settings, uint8_t number, LaneUser* user)
      : Lane(number, user), loop_(loop), settings_(settings) {}
  ~TcpLane() override { drop(); }

  // Take over an accepted connection.
  void adopt(int fd);

  void dial(const Nic& from, int nic, const Address& to, uint16_t port) override;
  bool alive() const override { return fd_ >= 0; }
  void say(const Frame& frame, const uint8_t* words) override;
  void pull() override { flush(); }
  void forget(uint64_t message) override;
  void drop() override;
  bool silent(int64_t limit_ms) override;
  uint32_t rtt_us() const override;
  bool idle(int64_t ms) const override { return !wants_write_ && now_ms() - last_sent_ >= ms; }
  void ready(uint32_t events) override;

 private:
  void prepare(int fd);
  void reset();
  bool read();
  bool consume();
  uint8_t* target();
  void flush();
  void want_write(bool wanted);
  void end(Loss loss);

  Loop& loop_;
  const Settings& settings_;
  int fd_ = -1;
  bool connecting_ = false, wants_write_ = false, reading_ = false;

  // Incoming: a payload goes where the user says, and the bytes after it into `in_`.
  std::vector<uint8_t> in_ = std::vector<uint8_t>(8192);
  size_t in_size_ = 0;
  Frame frame_;
  bool in_frame_ = false;
  size_t got_ = 0, skip_ = 0;  // payload bytes read; padding to skip after the last payload
  uint8_t words_[kMostControl];

  // Going out: `out_`, then the body of a load and its padding, then `later_`.
  std::vector<uint8_t> out_, later_;
  size_t out_done_ = 0;
  const uint8_t* body_ = nullptr;
  size_t body_left_ = 0, padding_left_ = 0;
  uint64_t body_message_ = 0;

  bool unsure_ = false;  // something was sent that the peer's kernel may not have
  int silences_ = 0;
  int64_t last_sent_ = 0;
};

}  // namespace cwsnap
