/* What NCCL looks up (its misc/ibvsymbols.cc and misc/mlx5dvsymbols.cc). See symbols.c and exports.map.
 * A function that takes a context must be WRAPPED. lookups.c notices an NCCL that wants more. */
WRAPPED(ibv_get_device_list, "IBVERBS_1.1", real.ibv_get_device_list);
WRAPPED(ibv_free_device_list, "IBVERBS_1.1", real.ibv_free_device_list);
WRAPPED(ibv_open_device, "IBVERBS_1.1", open_device);
WRAPPED(ibv_close_device, "IBVERBS_1.1", close_device);
WRAPPED(ibv_get_async_event, "IBVERBS_1.1", get_async_event);
WRAPPED(ibv_query_device, "IBVERBS_1.1", query_device);
WRAPPED(ibv_query_port, "IBVERBS_1.1", query_port);
WRAPPED(ibv_query_gid, "IBVERBS_1.1", query_gid);
WRAPPED(ibv_query_pkey, "IBVERBS_1.1", query_pkey);
WRAPPED(ibv_alloc_pd, "IBVERBS_1.1", alloc_pd);
WRAPPED(ibv_dealloc_pd, "IBVERBS_1.1", dealloc_pd);
WRAPPED(ibv_create_cq, "IBVERBS_1.1", create_cq);
WRAPPED(ibv_destroy_cq, "IBVERBS_1.1", destroy_cq);
WRAPPED(ibv_modify_qp, "IBVERBS_1.1", modify_qp);
WRAPPED(ibv_query_port_speed, "IBVERBS_1.16", query_port_speed);
WRAPPED(mlx5dv_query_device, "MLX5_1.0", query_mlx5);
WRAPPED(mlx5dv_get_data_direct_sysfs_path, "MLX5_1.25", data_direct_path);

PASSED(ibv_get_device_name, "IBVERBS_1.1");
PASSED(ibv_ack_async_event, "IBVERBS_1.1");
PASSED(ibv_event_type_str, "IBVERBS_1.1");
PASSED(ibv_fork_init, "IBVERBS_1.1");
PASSED(ibv_reg_mr, "IBVERBS_1.1");
PASSED(ibv_dereg_mr, "IBVERBS_1.1");
PASSED(ibv_create_qp, "IBVERBS_1.1");
PASSED(ibv_query_qp, "IBVERBS_1.1");
PASSED(ibv_destroy_qp, "IBVERBS_1.1");
PASSED(ibv_create_ah, "IBVERBS_1.1");
PASSED(ibv_destroy_ah, "IBVERBS_1.1");
PASSED(ibv_create_srq, "IBVERBS_1.1");
PASSED(ibv_destroy_srq, "IBVERBS_1.1");
PASSED(ibv_reg_mr_iova2, "IBVERBS_1.8");
PASSED(ibv_query_ece, "IBVERBS_1.10");
PASSED(ibv_set_ece, "IBVERBS_1.10");
PASSED(ibv_reg_dmabuf_mr, "IBVERBS_1.12");
PASSED(mlx5dv_create_qp, "MLX5_1.3"); /* gets the protection domain's context, which is real */
PASSED(mlx5dv_is_supported, "MLX5_1.8");
PASSED(mlx5dv_reg_dmabuf_mr, "MLX5_1.25");
